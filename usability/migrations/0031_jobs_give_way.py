"""Limit how long TimescaleDB's jobs wait for a lock. Without its community licence, this does nothing.

Compressing or dropping a chunk needs an exclusive lock. While that waits for a long reader, such as a backup, later
queries wait too, even those about today: a prepared statement's generic plan locks every chunk. A job that gives
up is retried by TimescaleDB. Runs before or after the code is deployed.
"""

from django.db import migrations

from usability.storage import hours, partitions

# A policy cannot be given a lock timeout, and compression takes too long for a limit on its running time. The
# job has a session of its own, which lacks any search path that DATABASE_URL sets.
CREATE_PROCEDURE = f"""
CREATE OR REPLACE PROCEDURE usability_compress_metrics(job_id integer, config jsonb) LANGUAGE plpgsql AS $$
DECLARE
  chunk regclass;
BEGIN
  PERFORM set_config('search_path', config ->> 'search_path', false);
  SET lock_timeout = '{partitions.DDL_LOCK_TIMEOUT}';
  FOR chunk IN SELECT show_chunks('{partitions.TABLE}', older_than => (config ->> 'compress_after')::interval) LOOP
    PERFORM compress_chunk(chunk, if_not_compressed => true);
    COMMIT;
  END LOOP;
END $$
"""
REPLACE_COMPRESSION_POLICY = """
SELECT delete_job(job_id), add_job(
  'usability_compress_metrics', schedule_interval, scheduled => scheduled, initial_start => initial_start,
  config => jsonb_build_object('compress_after', config -> 'compress_after', 'search_path', current_setting('search_path')))
FROM timescaledb_information.jobs
WHERE proc_name = 'policy_compression' AND config ? 'compress_after'
  AND hypertable_schema = current_schema AND hypertable_name = %s
"""
# Depending on the version, an aggregate's jobs are listed under its view or under its hypertable.
LIMIT_RETENTION_POLICIES = """
SELECT alter_job(job_id, max_runtime => %s::interval)
FROM timescaledb_information.jobs, timescaledb_information.continuous_aggregates AS hourly
WHERE proc_name = 'policy_retention' AND view_schema = current_schema AND view_name = %s
  AND (jobs.hypertable_schema, jobs.hypertable_name) IN (
    (hourly.hypertable_schema, hourly.hypertable_name), (view_schema, view_name),
    (materialization_hypertable_schema, materialization_hypertable_name))
"""


def limit_lock_waits(apps, schema_editor):
    if not hours.is_aggregate(schema_editor.connection):
        return
    with schema_editor.connection.cursor() as cursor:
        cursor.execute(CREATE_PROCEDURE)
        cursor.execute(REPLACE_COMPRESSION_POLICY, [partitions.TABLE])
        cursor.execute(LIMIT_RETENTION_POLICIES, [partitions.DDL_LOCK_TIMEOUT, hours.TABLE])


class Migration(migrations.Migration):
    dependencies = [("usability", "0030_access_keeps_its_user")]

    operations = [migrations.RunPython(limit_lock_waits, migrations.RunPython.noop)]
