"""Add detection checkpoints, so that a worker taking over a class need not replay hours of rows.

Runs before the code is deployed.
"""

import django.db.models.deletion
import django.utils.timezone
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("usability", "0004_alert_steps"),
    ]

    operations = [
        migrations.CreateModel(
            name="RoomCheckpoint",
            fields=[
                (
                    "classroom",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        related_name="checkpoint",
                        serialize=False,
                        to="usability.classroom",
                    ),
                ),
                (
                    "clock_ms",
                    models.BigIntegerField(
                        help_text="The time up to which the saved state is current, in Unix milliseconds."
                    ),
                ),
                ("state", models.BinaryField()),
                ("saved_at", models.DateTimeField(default=django.utils.timezone.now)),
            ],
        ),
    ]
