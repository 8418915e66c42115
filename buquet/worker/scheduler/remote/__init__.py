"""What only S3 and PostgreSQL need. You can skip this folder when you follow a task on SQLite."""
