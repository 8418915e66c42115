"""The table of the outbox."""

from django.db import models


class Row(models.Model):  # type: ignore[misc]  # Django has no types
    """A row of the outbox. `buquet.outbox.rows.Row` describes its fields."""

    id = models.BigAutoField(primary_key=True)
    created_at = models.DateTimeField()
    backend = models.CharField(max_length=255)
    name = models.TextField()
    batch_id = models.CharField(max_length=36, db_index=True)
    call = models.TextField()
    error = models.TextField(default="")
    retry_at = models.DateTimeField(null=True)

    class Meta:
        """Settings of the model."""

        app_label = "buquet_outbox"  # imported without its app, it would join the enclosing one
        db_table = "buquet_outbox"
        default_permissions = ()
