"""Reads and writes batches, workers' records and locks in a store."""
