"""Shows that a worker is alive: its record and heartbeat in the store, and a file for probes."""
