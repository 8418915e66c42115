"""Turns commits into log lines, hook calls and metrics."""
