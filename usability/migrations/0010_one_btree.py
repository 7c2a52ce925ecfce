"""Make the metrics' primary key start with the student, and make it the table's only B-tree.

New installations get this layout from the start. An existing hypertable is left alone, because its key cannot
change while it has compressed chunks; it answers the same queries, but writes cost more. With native
partitions every day's key is rebuilt under a lock that blocks ingest, for about a minute per ten million
rows.
"""

from django.db import migrations

from usability.storage import partitions


def replace_key(apps, schema_editor):
    db = schema_editor.connection
    if not partitions.is_native(db) or not partitions.has_two_btrees(db):
        return
    with db.cursor() as cursor:
        for statement in partitions.REPLACE_KEY:
            cursor.execute(statement)


class Migration(migrations.Migration):
    dependencies = [("usability", "0009_xapi_store")]

    operations = [migrations.RunPython(replace_key, migrations.RunPython.noop)]
