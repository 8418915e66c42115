"""The due batches that a worker knows of, sorted and in bounded memory."""
