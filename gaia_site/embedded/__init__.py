"""PostgreSQL and Redis started by GAIA itself, for laptops, tests and demonstrations.

Only binaries are used. The Python interfaces that wheels bring with them create accounts, change rights of folders above
the data, and leave servers behind; here a server is an ordinary child process on a Unix socket of its own.
"""
