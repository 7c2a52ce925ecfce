"""Add hourly metric counts: a continuous aggregate if TimescaleDB offers them, else a plain table.

A worker backfills the counts step by step afterwards. Until then, queries use the raw rows. Runs before the
code is deployed.
"""

from django.db import migrations, models

from usability.storage import hours, partitions


def create_hours(apps, schema_editor):
    db = schema_editor.connection
    with db.cursor() as cursor:
        cursor.execute("SELECT current_setting('timescaledb.license', true)")
        licence = cursor.fetchone()[0]
        for statement in hours.create_statements(timescale=not partitions.is_native(db), licence=licence):
            cursor.execute(statement)


def drop_hours(apps, schema_editor):
    db = schema_editor.connection
    kind = "MATERIALIZED VIEW" if hours.is_aggregate(db) else "TABLE"
    with db.cursor() as cursor:
        cursor.execute(f"DROP {kind} IF EXISTS {hours.TABLE}")


class Migration(migrations.Migration):
    # Some TimescaleDB calls cannot run inside a transaction.
    atomic = False

    dependencies = [("usability", "0010_one_btree")]

    operations = [
        # Drop whatever an interrupted run left behind.
        migrations.RunSQL("DROP TABLE IF EXISTS usability_metrics_hourly_mark", migrations.RunSQL.noop),
        migrations.RunPython(drop_hours, migrations.RunPython.noop),
        migrations.CreateModel(
            name="MetricHoursMark",
            fields=[
                ("id", models.SmallIntegerField(default=1, primary_key=True, serialize=False)),
                ("counted_until", models.DateTimeField()),
                ("step_s", models.FloatField(default=60.0)),
            ],
            options={
                "db_table": "usability_metrics_hourly_mark",
                "constraints": [
                    models.CheckConstraint(condition=models.Q(("id", 1)), name="metric_hours_have_one_mark")
                ],
            },
        ),
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(
                    name="MetricHour",
                    fields=[
                        (
                            "pk",
                            models.CompositePrimaryKey(
                                "student_id",
                                "hour",
                                "app_name",
                                "metric_type",
                                blank=True,
                                editable=False,
                                primary_key=True,
                                serialize=False,
                            ),
                        ),
                        ("student_id", models.CharField(max_length=50)),
                        ("hour", models.DateTimeField()),
                        ("app_name", models.CharField(max_length=50)),
                        ("metric_type", models.CharField(max_length=100)),
                        ("n", models.IntegerField()),
                        ("total", models.FloatField()),
                        ("right_answers", models.IntegerField()),
                        ("late", models.IntegerField()),
                        ("last_received", models.DateTimeField()),
                    ],
                    options={"db_table": "usability_metrics_hourly"},
                )
            ],
            database_operations=[migrations.RunPython(create_hours, drop_hours)],
        ),
    ]
