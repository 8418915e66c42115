"""Reads, describes and revokes the calls of a Celery app, without importing Celery."""
