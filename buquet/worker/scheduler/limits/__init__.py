"""Decides whether a task may start, given the handlers, pauses and limits."""
