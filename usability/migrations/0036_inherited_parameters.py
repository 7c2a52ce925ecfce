"""Record which global parameters each version of a class's profile was copied from.

Runs before the code is deployed. Older code ignores the column and leaves it empty.
"""

from django.db import migrations, models


def in_force(versions, at):
    """Return the versions that may have been active at `at`. A row stores only its latest state."""
    return [
        one
        for one in versions
        if one.created_at < at and (one.state == "active" or (one.state == "retired" and one.state_at >= at))
    ]


def entries(parameters):
    sections = {name: value for name, value in parameters.items() if name != "detectors"}
    return [*sections.items(), *parameters.get("detectors", {}).items()]


def copied_by(row, common):
    """Return the global parameters of the time. A retired draft looks as if it had been active, so take the closest."""
    own = entries(row.parameters)
    return min(
        (one.parameters for one in in_force(common, row.created_at)),
        key=lambda parameters: sum(-1 if entry in own else 1 for entry in entries(parameters)),
        default={},
    )


def fill_in(apps, schema_editor):
    profiles = apps.get_model("usability", "DetectorProfile").objects.using(schema_editor.connection.alias)
    general = profiles.filter(app_name="").order_by("version")
    common, rows = list(general.filter(classroom=None)), list(general.exclude(classroom=None))
    by_class: dict[object, list] = {}
    for row in rows:
        earlier = by_class.setdefault(row.classroom_id, [])
        replaced = in_force(earlier, row.created_at)
        row.inherited_parameters = replaced[-1].inherited_parameters if replaced else copied_by(row, common)
        earlier.append(row)
    profiles.bulk_update(rows, ["inherited_parameters"], batch_size=500)


class Migration(migrations.Migration):
    dependencies = [("usability", "0035_interventions_by_class")]

    operations = [
        # Limit the wait for a long-running reader, because every worker queues up behind this migration.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.AddField(
            model_name="detectorprofile",
            name="inherited_parameters",
            field=models.JSONField(null=True, editable=False),
        ),
        migrations.RunPython(fill_in, migrations.RunPython.noop),
    ]
