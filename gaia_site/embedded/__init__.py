"""PostgreSQL and Redis started by GAIA itself, for laptops, tests and demos.

Only the binaries are used. The Python wrappers that ship in the wheels create accounts, change the
permissions of parent folders, and leave servers running. Here each server is an ordinary child process with
its own Unix socket.
"""
