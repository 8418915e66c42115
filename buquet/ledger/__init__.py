"""Joins tasks and the store: reads and writes batches, workers' records and locks."""
