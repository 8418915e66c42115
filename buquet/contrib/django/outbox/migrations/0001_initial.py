"""The first migration of the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """Creates the table."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="Row",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("created_at", models.DateTimeField()),
                ("backend", models.CharField(max_length=255)),
                ("name", models.TextField()),
                ("batch_id", models.CharField(db_index=True, max_length=36)),
                ("call", models.TextField()),
                ("error", models.TextField(default="")),
                ("retry_at", models.DateTimeField(null=True)),
            ],
            options={"db_table": "buquet_outbox", "default_permissions": ()},
        ),
    )
