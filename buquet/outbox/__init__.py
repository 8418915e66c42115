"""The parts of the transactional outbox that need no framework.

`submit_on_commit` saves each task as a row in the caller's transaction. After the commit, a *relay*
submits the task to the queue and deletes the row. Each framework in `contrib` supplies a `Table`.
"""
