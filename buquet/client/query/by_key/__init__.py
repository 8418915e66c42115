"""Lists keys and reads objects one by one, within a budget: for S3, memory and plug-ins.

`buquet list --status expired` calls `KeyQueries.find_ended`. It lists the keys under
`ended/expired/`, which sort by newest minute. It reads their batches with one request each, in
parallel rounds that grow slowly, and sorts each round's tasks. It stops when the page is full.
That command sets no budget, but the dashboard's pages do.

Other lists call `find_tasks`, which gets its batches from one of the classes in `sources.py`.
"""
