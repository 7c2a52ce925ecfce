"""Fill in and index the class and student of each intervention.

Runs before the code is deployed.
"""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models

FILL = """
UPDATE usability_intervention AS help SET classroom_id = alert.classroom_id, student_id = alert.student_id
FROM teacher_dashboard_alerts AS alert WHERE alert.id = help.alert_id AND help.classroom_id IS NULL
"""


class Migration(migrations.Migration):
    atomic = False  # the index is built concurrently, so that teachers can keep recording help

    dependencies = [("usability", "0034_class_of_intervention")]

    operations = [
        migrations.RunSQL(FILL, migrations.RunSQL.noop),
        # Drop the invalid index that an interrupted run leaves behind.
        migrations.RunSQL(
            "DROP INDEX CONCURRENTLY IF EXISTS intervention_in_classroom", migrations.RunSQL.noop
        ),
        AddIndexConcurrently(
            model_name="intervention",
            index=models.Index(fields=["classroom_id", "student_id", "at"], name="intervention_in_classroom"),
        ),
    ]
