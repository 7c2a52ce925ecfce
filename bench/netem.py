"""A network with delay, loss and limited bandwidth, below the kernel's real TCP. It needs root.

Many kernels lack `tc netem`, so a thread does its job on a TUN device, inside a private network namespace. A
packet for REMOTE comes back with its addresses swapped, which leaves its checksums valid. So a server that
listens on LOCAL is reached over the emulated network at the same port of REMOTE.
"""

import fcntl
import heapq
import os
import random
import select
import struct
import threading
import time
from typing import NamedTuple

from coordination.verify.network import enter_namespaces, run_ip

LOCAL, REMOTE = "10.214.0.1", "10.214.0.2"
DEVICE = "netem0"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
MTU_BYTES = 1500
QUEUE_S = 0.05
"""A packet that would wait longer than this for bandwidth is dropped, as by a router whose buffer is full."""


class Link(NamedTuple):
    """What each direction of each connection gets. `loss` is the fraction of packets dropped at random."""

    round_trip_s: float = 0.0
    bits_per_s: float = 1e9
    loss: float = 0.0


class Network:
    """The network of this process and its later children. Raises OSError without root.

    Set `link` before connecting: TCP is slow for a while after the round trip of an open connection has grown.
    """

    def __init__(self) -> None:
        if not enter_namespaces():
            raise PermissionError("a network namespace needs root and the `ip` command")
        self.link = Link()
        self.carried_bytes = 0
        self._in_flight: list[tuple[float, bytes]] = []
        self._busy_until: dict[bytes, float] = {}
        self._tun = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self._tun, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
        run_ip("addr", "add", f"{LOCAL}/24", "dev", DEVICE)
        run_ip("link", "set", DEVICE, "txqueuelen", "10000", "up")
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            wait_s = max(0.0, self._in_flight[0][0] - time.monotonic()) if self._in_flight else None
            if select.select([self._tun], [], [], wait_s)[0]:
                self._send(os.read(self._tun, MTU_BYTES), time.monotonic())
            while self._in_flight and self._in_flight[0][0] <= time.monotonic():
                self.carried_bytes += os.write(self._tun, heapq.heappop(self._in_flight)[1])

    def _send(self, packet: bytes, now: float) -> None:
        is_ipv4, source, target, ports = packet[0] >> 4 == 4, packet[12:16], packet[16:20], packet[20:24]
        begins = max(now, self._busy_until.get(ports, now))
        if not is_ipv4 or begins - now > QUEUE_S or random.random() < self.link.loss:
            return
        ends = self._busy_until[ports] = begins + 8 * len(packet) / self.link.bits_per_s
        reflected = packet[:12] + target + source + packet[20:]
        heapq.heappush(self._in_flight, (ends + self.link.round_trip_s / 2, reflected))
