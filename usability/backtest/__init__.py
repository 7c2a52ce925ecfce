"""Back-tests: replays of stored metrics through the production detection code, with other parameters.

- `spec` defines and validates the request.
- `rows` streams a classroom's metrics out of PostgreSQL.
- `replay` runs them through detection.
- `compare` compares two outcomes.
- `run` combines these for all classrooms, in several processes (see `child`).
- `queue` holds the back-tests requested in the admin, and `shadow` counts the alerts of profiles in shadow.
- `process` starts the process that does the work of those two.

Nothing here writes an event or an alert.
"""
