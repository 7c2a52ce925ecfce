"""Free ports, and waiting for something with a limit."""

import socket
from collections import deque

KEPT_MOST = 64
_kept: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """Ports nobody listens at. The latest stay bound, so that no other process is given them while their server starts
    or is down; a server takes them all the same, by SO_REUSEADDR.
    """
    sockets = [socket.socket() for _ in range(count)]
    for each in sockets:
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        each.bind(("127.0.0.1", 0))
    _kept.extend(sockets)
    while len(_kept) > KEPT_MOST:
        _kept.popleft().close()
    return [each.getsockname()[1] for each in sockets]
