"""Create the metrics table: a hypertable if TimescaleDB is available, else native daily partitions.

Django's state has `id` as the primary key. The key in the database also includes `timestamp`, because both
kinds of table require the partitioning column in it. Runs before the code is deployed.
"""

import datetime as dt

import django.db.models.deletion
import django.db.models.functions.datetime
import django.utils.timezone
import uuid_utils.compat
from django.db import migrations, models

from usability.storage import partitions


def create_store(apps, schema_editor):
    drop_store(apps, schema_editor)  # in case an interrupted run left one behind
    db = schema_editor.connection
    timescale = partitions.is_timescale_ready(db)
    with db.cursor() as cursor:
        for statement in partitions.store_statements(timescale=timescale):
            cursor.execute(statement)
        cursor.execute("SELECT current_setting('timescaledb.license', true)")
        for statement in partitions.policy_statements(cursor.fetchone()[0]):
            cursor.execute(statement)
    partitions.ensure_partitions(dt.datetime.now(tz=dt.UTC).date(), db=db)


def drop_store(apps, schema_editor):
    with schema_editor.connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE IF EXISTS {partitions.TABLE}")


class Migration(migrations.Migration):
    # Some TimescaleDB calls cannot run inside a transaction.
    atomic = False

    dependencies = [("usability", "0001_initial")]

    operations = [
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(
                    name="UsabilityMetric",
                    fields=[
                        (
                            "id",
                            models.UUIDField(
                                default=uuid_utils.compat.uuid7,
                                editable=False,
                                primary_key=True,
                                serialize=False,
                            ),
                        ),
                        ("timestamp", models.DateTimeField()),
                        (
                            "received_at",
                            models.DateTimeField(
                                db_default=django.db.models.functions.datetime.Now(),
                                default=django.utils.timezone.now,
                            ),
                        ),
                        ("metric_value", models.FloatField()),
                        ("student_id", models.CharField(max_length=50)),
                        ("app_name", models.CharField(max_length=50)),
                        ("metric_type", models.CharField(max_length=100)),
                        ("session_id", models.CharField(max_length=100, null=True)),
                        ("metadata", models.JSONField(null=True)),
                        (
                            "classroom",
                            models.ForeignKey(
                                db_constraint=False,
                                db_index=False,
                                help_text="The class in which the metric counted when it was received. Empty if the pupil was in no class.",
                                null=True,
                                on_delete=django.db.models.deletion.DO_NOTHING,
                                related_name="+",
                                to="usability.classroom",
                            ),
                        ),
                    ],
                    options={"db_table": "usability_metrics"},
                )
            ],
            database_operations=[migrations.RunPython(create_store, drop_store)],
        )
    ]
