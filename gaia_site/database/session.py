"""The settings applied to every new connection, overriding those of the server and the role.

They are sent as statements, because a pooler rejects them as connection options.
"""

SET_UP = (
    # JIT recompiles a statement with a high cost estimate on every run, which takes longer than any of ours.
    "SET jit = off;"
    # psycopg parses only these time and interval styles, and with fewer digits floats do not round-trip.
    "SET DateStyle = ISO; SET IntervalStyle = postgres; SET extra_float_digits = 1;"
    "SET standard_conforming_strings = on;"
    # After waiting for a lock, a transaction must see what was committed meanwhile.
    "SET default_transaction_isolation = 'read committed';"
    # A client whose host has vanished keeps its locks until the server notices, by default after two hours.
    "SET tcp_keepalives_idle = 10; SET tcp_keepalives_interval = 5; SET tcp_keepalives_count = 3;"
    "SET tcp_user_timeout = 25000;"
    # An acknowledged commit must be on disk. Every value but `off` ensures that, so others are left alone.
    "SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'"
)
