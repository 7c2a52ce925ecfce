"""Drop the indexes of the continuous aggregate that no query uses. Without TimescaleDB, this does nothing.

TimescaleDB indexes every column that an aggregate groups by, and each refresh has to maintain them all. The rollup is
only ever read by student. Runs before or after the code is deployed.
"""

from django.db import migrations

from gaia_site.database.statistics import LOCK_TIMEOUT
from usability.storage import hours

UNUSED_INDEXES = """
SELECT indexrelid::regclass::text
FROM timescaledb_information.continuous_aggregates
JOIN pg_index ON indrelid = to_regclass(format('%%I.%%I', materialization_hypertable_schema, materialization_hypertable_name))
JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
WHERE view_schema = current_schema AND view_name = %s AND attname IN ('app_name', 'metric_type', 'classroom_id')
"""


def drop_unused_indexes(apps, schema_editor):
    if not hours.is_aggregate(schema_editor.connection):
        return
    with schema_editor.connection.cursor() as cursor:
        cursor.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'")  # readers queue behind a waiting DROP
        cursor.execute(UNUSED_INDEXES, [hours.TABLE])
        for (index,) in cursor.fetchall():
            cursor.execute(f"DROP INDEX {index}")


class Migration(migrations.Migration):
    dependencies = [("usability", "0028_texts_without_statistics")]

    operations = [migrations.RunPython(drop_unused_indexes, migrations.RunPython.noop)]
