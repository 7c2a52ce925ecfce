"""Record each worker's PostgreSQL backend pid, so that other workers notice when its connection ends."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0014_orders_of_long_lists")]

    operations = [
        migrations.AddField(
            model_name="detectionworker",
            name="backend_pid",
            field=models.IntegerField(
                null=True,
                blank=True,
                help_text="The process id of the worker's PostgreSQL backend. The worker is considered dead once that process ends. Empty behind a connection pooler.",
            ),
        ),
    ]
