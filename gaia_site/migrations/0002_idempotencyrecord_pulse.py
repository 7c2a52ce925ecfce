"""Add `pulse`, a counter that a running request increments to show that it is still alive."""

from typing import ClassVar

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies: ClassVar = [("gaia_site", "0001_initial")]

    operations: ClassVar = [
        migrations.AddField(
            model_name="idempotencyrecord",
            name="pulse",
            field=models.PositiveIntegerField(db_default=0, default=0),
        ),
    ]
