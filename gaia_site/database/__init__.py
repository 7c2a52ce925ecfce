"""Django's PostgreSQL backend, extended so that connections never wait forever for an unresponsive server."""
