"""Typed arguments and results.

A value is encoded by what it is, and decoded by its annotation, so stored data names no class.
A submit does both, and refuses a value that would not arrive as it was sent.
"""
