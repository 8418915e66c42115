"""Runs the attempts of isolated handlers in child processes, which can be killed.

The children's own program is `buquet.process.isolated`.
"""
