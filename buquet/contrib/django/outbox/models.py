"""The table of the outbox."""

from django.db import models


class Row(models.Model):  # type: ignore[misc]  # Django has no types
    """A call of `submit_on_commit` whose task may not be stored yet."""

    id = models.BigAutoField(primary_key=True)
    created_at = models.DateTimeField()
    backend = models.CharField(max_length=255)
    name = models.TextField()
    batch_id = models.CharField(max_length=36, db_index=True)
    """The id of the task's batch, which follows from its unique key. Rows with the same batch id
    are submitted in order."""
    call = models.TextField()
    """The task's type, input and options, as JSON. It is a text field because PostgreSQL's jsonb
    reorders keys, rewrites numbers and refuses NUL."""
    error = models.TextField(default="")
    retry_at = models.DateTimeField(null=True)
    """For a row with an error: when to retry it, or None for never. For a row without an error:
    when a process claimed it in order to submit it."""

    class Meta:
        """Settings of the model."""

        app_label = "buquet_outbox"  # imported without its app, it would join the enclosing one
        db_table = "buquet_outbox"
        default_permissions = ()
