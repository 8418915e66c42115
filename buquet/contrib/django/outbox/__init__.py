"""The transactional outbox: add `buquet.contrib.django.outbox` to INSTALLED_APPS, and migrate.

`submit_on_commit` then saves each task as a row in the caller's transaction. After the commit, a
*relay* submits the task to the queue and deletes the row. Rows send no model signals. The process
that deletes a row sends `task_enqueued`.
"""
