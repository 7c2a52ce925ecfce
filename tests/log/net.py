"""Allocation of free loopback ports for test servers."""

import socket
from collections import deque

KEPT_MAX = 64
_kept: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """Return `count` ports on which nothing listens.

    The most recent ports stay bound, so that the kernel gives them to no other process while their server is
    starting or down. The server can still bind them with SO_REUSEADDR.
    """
    sockets = [socket.socket() for _ in range(count)]
    for each in sockets:
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        each.bind(("127.0.0.1", 0))
    _kept.extend(sockets)
    while len(_kept) > KEPT_MAX:
        _kept.popleft().close()
    return [each.getsockname()[1] for each in sockets]
