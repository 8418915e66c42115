"""A run of a worker on threads. `run.py` puts its parts together."""
