"""Serves drains, and immediate and eager mode, which all run tasks in the calling thread."""
