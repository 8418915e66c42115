"""The transactional outbox of a Django site.

A task that is submitted in a transaction is saved as a row in that transaction. After the commit, a
*relay* submits the task to the queue and deletes the row. Rows send no model signals. The process
that deletes a row sends `task_enqueued`.
"""
