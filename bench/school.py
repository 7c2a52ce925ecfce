"""Classes and pupils for a benchmark."""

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
"""The pupils of classes named class-1, class-2 and so on, `size` in each."""

CITY = """
INSERT INTO usability_classroom (id, school_id, name, subject, app_names, alert_seq, is_archived, created_at, updated_at)
SELECT gen_random_uuid(), (SELECT id FROM usability_school LIMIT 1), 'class-' || n, '', '[]', 0, false, now(), now()
FROM generate_series(1, %(classes)s) n;
INSERT INTO usability_classroomteacher (id, classroom_id, user_id, role, created_at, updated_at)
SELECT gen_random_uuid(), id, (SELECT id FROM auth_user WHERE username = 'teacher'), 'lead', now(), now()
FROM usability_classroom WHERE name LIKE 'class-%%';
"""
"""What is not named here is left to the defaults of the database."""


def new_classes(database_url: str, count: int) -> dict[str, list[str]]:
    """So many classes of the demonstration's teacher; the pupils of each, by its id."""
    with psycopg.connect(database_url) as connection:
        cursor = psycopg.ClientCursor(connection)
        cursor.execute(CITY + PUPILS, {"classes": count, "size": PUPILS_A_CLASS})
        cursor.execute(
            "SELECT c.id::text, array_agg(e.student_id ORDER BY e.student_id) FROM usability_classroom c"
            " JOIN usability_enrollment e ON e.classroom_id = c.id WHERE c.name LIKE 'class-%' GROUP BY c.id"
        )
        return dict(cursor.fetchall())
