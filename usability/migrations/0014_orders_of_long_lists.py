"""Add an index for each ordering and filter offered by the lists that keep growing over the years.

Runs before the code is deployed.
"""

from django.contrib.postgres.operations import AddIndexConcurrently, RemoveIndexConcurrently
from django.db import migrations, models

ADDED = (
    ("frustrationevent", models.Index(fields=["detected_at", "id"], name="event_listing")),
    ("frustrationevent", models.Index(fields=["created_at", "id"], name="event_by_creation")),
    ("frustrationevent", models.Index(fields=["app_name", "detected_at"], name="event_of_app")),
    ("frustrationevent", models.Index(fields=["event_type", "detected_at"], name="event_of_type")),
    ("teacherdashboardalert", models.Index(fields=["created_at", "id"], name="alert_listing")),
    ("teacherdashboardalert", models.Index(fields=["updated_at", "id"], name="alert_by_change")),
    ("teacherdashboardalert", models.Index(fields=["seq", "id"], name="alert_by_seq")),
    ("teacherdashboardalert", models.Index(fields=["app_name", "created_at"], name="alert_of_app")),
    ("teacherdashboardalert", models.Index(fields=["alert_type", "created_at"], name="alert_of_type")),
    ("intervention", models.Index(fields=["at"], name="intervention_by_time")),
    ("intervention", models.Index(fields=["kind", "at"], name="intervention_of_kind")),
    ("helprequest", models.Index(fields=["app_name", "requested_at"], name="help_request_of_app")),
    ("classroommetricssnapshot", models.Index(fields=["app_name", "window_end"], name="snapshot_of_app")),
    ("satisfactionrating", models.Index(fields=["rating", "id"], name="rating_by_value")),
    ("apphealthcount", models.Index(fields=["hour", "id"], name="app_health_by_age")),
    ("studentaccess", models.Index(fields=["action", "at"], name="access_of_action")),
)


class Migration(migrations.Migration):
    atomic = False  # indexes change concurrently, so that detection can keep writing

    dependencies = [("usability", "0013_student_sourced_id")]

    operations = [
        *(
            operation
            for model_name, index in ADDED
            for operation in (
                # Drop the invalid index that an interrupted run leaves behind, e.g. after waiting too long
                # for a backup's transaction.
                migrations.RunSQL(f"DROP INDEX CONCURRENTLY IF EXISTS {index.name}", migrations.RunSQL.noop),
                AddIndexConcurrently(model_name=model_name, index=index),
            )
        ),
        RemoveIndexConcurrently(model_name="frustrationevent", name="event_of_severity"),
    ]
