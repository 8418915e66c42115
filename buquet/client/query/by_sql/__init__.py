"""Asks the database, which is local, so there is no budget: for SQLite.

`buquet list --status expired` calls `SqlQueries.find_ended`. With up to 50 keys under
`ended/expired/`, it just reads their batches. With more, `sql.candidate_tasks` selects the batches
of the newest keys by their last write, and skims their JSON to put the tasks in order. Only the
batches of the tasks that the page takes are decoded.
"""
