"""Access to PostgreSQL.

This package is Django's database backend, extended so that connections never wait forever for an unresponsive
server. `background`, `statements` and `group_commit` serve the event loop and let requests share a commit.
"""
