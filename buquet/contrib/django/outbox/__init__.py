"""The transactional outbox: add `buquet.contrib.django.outbox` to INSTALLED_APPS, and migrate.

`submit_on_commit` then writes a row in the caller's transaction. A relay submits it and deletes it.
"""
