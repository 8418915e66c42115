"""Tasks, batches and keys, and their rules as pure functions: no I/O, clock or randomness."""
