"""The table of the outbox."""

from django.db import models


class Row(models.Model):  # type: ignore[misc]  # Django has no types
    """A call of `submit_on_commit` whose task may not be stored yet."""

    id = models.BigAutoField(primary_key=True)
    created_at = models.DateTimeField()
    backend = models.CharField(max_length=255)
    name = models.TextField()
    batch_id = models.CharField(max_length=36, db_index=True)
    """The batch that the task's key maps to. Rows with the same batch are submitted in order."""
    call = models.TextField()
    """JSON as text: PostgreSQL's jsonb reorders keys, rewrites numbers and refuses NUL."""
    error = models.TextField(default="")
    retry_at = models.DateTimeField(null=True)
    """When a row with an error is tried again; None for never. In a row without an error, when a
    relay claimed it."""

    class Meta:
        """Settings of the model."""

        app_label = "buquet_outbox"  # imported without its app, it would join the enclosing one
        db_table = "buquet_outbox"
        default_permissions = ()
