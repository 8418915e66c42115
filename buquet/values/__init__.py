"""Converts typed arguments and results to JSON, and back.

A value is encoded according to its own type, and decoded according to its annotation, so stored
data names no class. The sender also decodes what it has encoded, and reports a value that would not
arrive as it was sent.
"""
