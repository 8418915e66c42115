"""The parts of the transactional outbox that need no framework.

Each task is saved as a row in the caller's transaction. After the commit, a *relay* submits the
task to the queue and deletes the row. Each framework in `contrib` supplies a `Table`.
"""
