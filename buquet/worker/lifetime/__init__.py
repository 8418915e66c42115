"""Starts a run in the background, ends it on a signal or at `max_memory`, and waits for its end."""
