"""Converts typed arguments and results to JSON, and back.

A value is encoded by its own type, and decoded by its annotation, so stored data names no class.
The sender does both, and reports a value that would not arrive as it was sent.
"""
