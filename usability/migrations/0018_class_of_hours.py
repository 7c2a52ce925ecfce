"""Add the classroom to the hourly metric counts.

The counts are rebuilt from scratch, and until then queries use the raw rows. Meanwhile a worker that runs the
older code cannot add counts, and logs `metric_hours_not_counted`. Runs before the code is deployed.
"""

from importlib import import_module

from django.db import migrations, models

from usability.storage import hours

first = import_module("usability.migrations.0011_metric_hours")


def begin_anew(apps, schema_editor):
    # Take the lock that a counting step takes. A step in progress would otherwise advance the watermark past
    # hours that are deleted here.
    schema_editor.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [hours.TABLE])
    schema_editor.execute("DELETE FROM usability_metrics_hourly_mark")
    first.drop_hours(apps, schema_editor)
    first.create_hours(apps, schema_editor)


class Migration(migrations.Migration):
    dependencies = [("usability", "0017_help_without_signal")]

    operations = [
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.AddField(model_name="metrichour", name="classroom_id", field=models.UUIDField()),
                migrations.AlterField(
                    model_name="metrichour",
                    name="pk",
                    field=models.CompositePrimaryKey(
                        "student_id",
                        "hour",
                        "app_name",
                        "metric_type",
                        "classroom_id",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
            ],
            database_operations=[migrations.RunPython(begin_anew, migrations.RunPython.noop)],
        )
    ]
