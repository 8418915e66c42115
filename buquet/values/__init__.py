"""Typed arguments and results.

A value is encoded by what it is, and decoded by its annotation, so stored data names no class.
Its sender does both, and tells the user if it would not arrive as it was sent.
"""
