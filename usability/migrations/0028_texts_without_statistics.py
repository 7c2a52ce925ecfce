"""Keep students' names and free text out of the planner's statistics.

Runs before or after the code is deployed.
"""

from django.db import migrations

from gaia_site.database.statistics import without_statistics


class Migration(migrations.Migration):
    atomic = False  # lock one table at a time, which cannot deadlock with a writer

    dependencies = [
        ("usability", "0027_app_without_origins"),
        ("admin", "0003_logentry_add_action_flag_choices"),
    ]

    operations = [
        without_statistics("usability_student", display_name="varchar(200)"),
        without_statistics("django_admin_log", object_repr="varchar(200)", change_message="text"),
        without_statistics("satisfaction_ratings", feedback_text="varchar(1000)"),
        without_statistics("teacher_dashboard_alerts", note="varchar(1000)"),
        without_statistics("usability_alertstep", before="jsonb"),
        without_statistics("usability_intervention", note="varchar(1000)"),
        without_statistics("xapi_statement", body="jsonb"),
        without_statistics("xapi_document", content="bytea"),
        without_statistics("xapi_attachment", content="bytea"),
        without_statistics("xapi_activity", definition="jsonb"),
    ]
