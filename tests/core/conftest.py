"""Hypothesis as a busy machine can take it: few examples, always the same, and no time limit."""

from __future__ import annotations

from hypothesis import settings

settings.register_profile("buquet", deadline=None, derandomize=True, max_examples=50)
settings.load_profile("buquet")
