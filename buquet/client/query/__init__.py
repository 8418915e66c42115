"""Reads tasks: filters, lists, counts, and waiting for results.

Each `Inspector` finds and counts tasks with one of the folders `by_key`, `in_bulk` and `by_sql`,
depending on its store. The other modules are what those folders share.
"""
