"""Decides when to list which keys, and puts the listed entries into the backlog."""
