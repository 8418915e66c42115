"""Declarations of task types: their functions, parameters, options, limits and hooks."""
