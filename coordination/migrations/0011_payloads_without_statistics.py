"""Keep payloads and results out of the planner's statistics.

Runs before or after the code is deployed.
"""

from django.db import migrations

from gaia_site.database.statistics import without_statistics


class Migration(migrations.Migration):
    atomic = False  # lock one table at a time, which cannot deadlock with a writer

    dependencies = [("coordination", "0010_no_second_index_of_keys")]

    operations = [
        without_statistics("coordination_coordinationevent", data="jsonb"),
        without_statistics(
            "coordination_distributedtask", task_data="jsonb", result="jsonb", body_digest="bytea"
        ),
        without_statistics("coordination_taskresult", result="jsonb"),
    ]
