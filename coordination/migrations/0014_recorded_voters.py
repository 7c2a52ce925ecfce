"""Record the cluster's voters, so that its original nodes cannot found another after losing their disks.

Runs before the code is deployed.
"""

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("coordination", "0013_reserved_database")]

    operations = [
        migrations.AddField(
            model_name="projectionstate",
            name="voters",
            field=ArrayField(models.TextField(), blank=True, db_default=[], default=list),
        ),
    ]
