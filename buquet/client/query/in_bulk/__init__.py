"""Reads many batches per statement, and so needs no budget: for PostgreSQL.

`buquet list --status expired` calls `BulkQueries.find_ended`. It lists the keys under
`ended/expired/`, which sort by newest minute, and reads their batches in rounds of 1, 4, 16 and so
on. A task is shown once no unread batch can have a newer one. If there are so many keys that a
search of all batches is cheaper, the server searches for that minute's tasks and all older ones.
"""
