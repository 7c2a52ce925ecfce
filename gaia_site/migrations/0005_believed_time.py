"""Add the table that holds the last trusted wall-clock time. Runs before the code is deployed."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("gaia_site", "0004_permission_to_operate"),
    ]

    operations = [
        migrations.CreateModel(
            name="BelievedTime",
            fields=[
                ("id", models.SmallIntegerField(default=1, primary_key=True, serialize=False)),
                ("at", models.DateTimeField()),
                ("leapt_to", models.DateTimeField(null=True)),
            ],
            options={
                "default_permissions": (),
                "constraints": [
                    models.CheckConstraint(condition=models.Q(("id", 1)), name="one_time_is_believed")
                ],
            },
        ),
    ]
