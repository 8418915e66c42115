"""Chooses the batches to read and the tasks to claim."""
