"""SQL fixtures that create classes and students for benchmarks."""

from typing import Any

import psycopg

PUPILS_A_CLASS = 30

PUPILS = """
INSERT INTO usability_student (id, student_id, display_name, first_seen_app, created_at, updated_at)
SELECT gen_random_uuid(), 'stu-' || n, 'Pupil ' || n, '', now(), now()
FROM generate_series(1, %(classes)s * %(size)s) n;
INSERT INTO usability_enrollment (id, student_id, classroom_id, seat, created_at, updated_at)
SELECT gen_random_uuid(), 'stu-' || n, c.id, chr(65 + mod(n - 1, 6)) || 1 + mod(n - 1, %(size)s) / 6, now(), now()
FROM generate_series(1, %(classes)s * %(size)s) n
JOIN usability_classroom c ON c.name = 'class-' || (1 + (n - 1) / %(size)s);
"""
"""Creates `size` students in each of the classes named class-1, class-2 and so on."""

CITY = """
INSERT INTO usability_classroom (id, school_id, name, subject, app_names, alert_seq, is_archived, created_at, updated_at)
SELECT gen_random_uuid(), (SELECT id FROM usability_school LIMIT 1), 'class-' || n, '', '[]', 0, false, now(), now()
FROM generate_series(1, %(classes)s) n;
INSERT INTO usability_classroomteacher (id, classroom_id, user_id, role, created_at, updated_at)
SELECT gen_random_uuid(), id, (SELECT id FROM auth_user WHERE username = 'teacher'), 'lead', now(), now()
FROM usability_classroom WHERE name LIKE 'class-%%';
"""
"""Creates the classes, all taught by the demo teacher. Omitted columns get their database defaults."""

TIMETABLE = """
UPDATE usability_classroom SET lesson_begun_at = now(), lesson_ends_at = now() + '45 min' WHERE name LIKE 'class-%';
INSERT INTO usability_classroom (
  id, school_id, name, subject, app_names, alert_seq, is_archived, lesson_begun_at, lesson_ends_at, created_at, updated_at
)
SELECT gen_random_uuid(), school_id, 'earlier-' || n || '-' || name, '', '[]', 0, false, began, began + '45 min', now(), now()
FROM usability_classroom, generate_series(1, 5) n, LATERAL (SELECT now() - n * interval '50 min' AS began) lesson
WHERE name LIKE 'class-%';
INSERT INTO usability_enrollment (id, student_id, classroom_id, seat, created_at, updated_at)
SELECT gen_random_uuid(), e.student_id, earlier.id, e.seat, now(), now()
FROM usability_enrollment e JOIN usability_classroom c ON c.id = e.classroom_id CROSS JOIN generate_series(1, 5) n
JOIN usability_classroom earlier ON earlier.name = 'earlier-' || n || '-' || c.name;
"""
"""Begins a lesson in each class, and gives its students five earlier lessons in other classes."""

PROFILES = """
INSERT INTO usability_detectorprofile (
  id, classroom_id, app_name, parameters, quiet_hours,
  version, state, state_at, alerts_per_10_min, alert_burst, note, created_at, updated_at
)
SELECT gen_random_uuid(), wanted.*, 1, 'active', now(), 1, 3, '', now(), now() FROM (
  SELECT NULL::uuid, app_name, jsonb_build_object('late_s', 600 + n), '[]'::jsonb
  FROM unnest('{"", simulated-maths, reader, writer, words, slides}'::text[]) WITH ORDINALITY AS apps (app_name, n)
  UNION ALL
  SELECT id, '', '{"late_s": 601, "episodes": {"hold_s": 30}}', jsonb_build_array(jsonb_build_object(
    'from', to_char(now() + '2 h', 'HH24:MI'), 'until', to_char(now() + '3 h' + n * interval '1 min', 'HH24:MI')
  )) FROM generate_series(2, 1200, 2) n JOIN usability_classroom ON name = 'class-' || n
) wanted;
"""
"""Stores detector profiles: a site-wide one, one for each of five apps, and one for every other class."""

HISTORY = """
INSERT INTO teacher_dashboard_alerts (
  id, classroom_id, student_id, app_name, alert_type, severity, details, state, seq, first_seq, is_interrupting, note,
  detected_at, closed_at, created_at, updated_at
)
SELECT gen_random_uuid(), c.id, 'stu-' || (substr(c.name, 7)::int * %(size)s - mod(n, %(size)s)), 'simulated-maths',
  'accuracy', 'warning', jsonb_build_object('reason', repeat('x', 300)), 'resolved', n, n, false, '', at, at, at, at
FROM generate_series(1, %(alerts)s) n, usability_classroom c,
  LATERAL (SELECT now() - interval '301 days' + interval '300 days' * n / %(alerts)s AS at) past
WHERE c.name LIKE 'class-%%' ORDER BY n;
UPDATE usability_classroom SET alert_seq = %(alerts)s WHERE name LIKE 'class-%%';
INSERT INTO usability_intervention (id, alert_id, classroom_id, student_id, kind, note, effect, at, created_at, updated_at)
SELECT gen_random_uuid(), id, classroom_id, student_id, 'talked', '', '{}', closed_at, closed_at, closed_at
FROM teacher_dashboard_alerts WHERE event_id IS NULL AND state = 'resolved' AND mod(seq, 4) = 0;
"""
"""Gives each class `alerts` closed alerts from the past school year, a quarter of them with an intervention."""


def marked_wrong(metric: dict[str, Any]) -> dict[str, Any]:
    """Return `metric` as sent by an app that marks every answer wrong, so that all students get alerts."""
    if metric["metric_type"] != "answer":
        return metric
    return metric | {"metric_value": 0, "metadata": metric["metadata"] | {"correct": False}}


def new_classes(database_url: str, count: int, *, is_in_use: bool = False) -> dict[str, list[str]]:
    """Create `count` classes for the demo teacher, and return their student ids by classroom id.

    With `is_in_use`, also apply `TIMETABLE` and `PROFILES`.
    """
    with psycopg.connect(database_url) as connection:
        cursor = psycopg.ClientCursor(connection)
        cursor.execute(CITY + PUPILS, {"classes": count, "size": PUPILS_A_CLASS})
        if is_in_use:
            cursor.execute(TIMETABLE + PROFILES + "ANALYZE")
        cursor.execute(
            "SELECT c.id::text, array_agg(e.student_id ORDER BY e.student_id) FROM usability_classroom c"
            " JOIN usability_enrollment e ON e.classroom_id = c.id WHERE c.name LIKE 'class-%' GROUP BY c.id"
        )
        return dict(cursor.fetchall())


def add_history(database_url: str, alerts: int) -> None:
    """Apply `HISTORY` to the classes of `new_classes`, and finish the upkeep that it causes."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        psycopg.ClientCursor(connection).execute(HISTORY, {"alerts": alerts, "size": PUPILS_A_CLASS})
        connection.execute("VACUUM ANALYZE teacher_dashboard_alerts, usability_intervention")
        connection.execute("CHECKPOINT")
