"""What each new connection is told, whatever the server or the role is set to.

Not as options of the connection: a pooler refuses those.
"""

SET_UP = (
    # PostgreSQL compiles a statement whose estimate is high, each time anew, which takes longer than any of ours runs.
    "SET jit = off;"
    # psycopg reads times and intervals in no other style, and with fewer digits a number comes back as another.
    "SET DateStyle = ISO; SET IntervalStyle = postgres; SET extra_float_digits = 1;"
    "SET standard_conforming_strings = on;"
    # Who has waited for a lock goes on with what was committed meanwhile.
    "SET default_transaction_isolation = 'read committed';"
    # A client whose host has vanished keeps its locks until the server notices: left to TCP, after two hours.
    "SET tcp_keepalives_idle = 10; SET tcp_keepalives_interval = 5; SET tcp_keepalives_count = 3;"
    "SET tcp_user_timeout = 25000;"
    # What is acknowledged is on the disk. Every other value says so too, and what else is waited for.
    "SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'"
)
