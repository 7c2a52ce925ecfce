"""The workload: many small API clients ("processes") that each make one call at a time and record it.

The seed determines what each client asks for; how their calls interleave depends on the machine. Half of the
clients retry a call whose response was lost, with the same Idempotency-Key, as the API recommends. The others
leave its outcome unknown. A client whose call ends with an unknown outcome continues under a new process
number.
"""

from collections.abc import Awaitable

from coordination.verify.traffic.clients import Traffic
from coordination.verify.traffic.locks import hold_locks
from coordination.verify.traffic.registers import Register
from coordination.verify.traffic.sessions import contend
from coordination.verify.traffic.tasks import enqueue, work


def roles(traffic: Traffic) -> list[Awaitable[None]]:
    """Return one coroutine per client, to be run concurrently."""
    load = traffic.load
    found: list[Awaitable[None]] = []
    for register in range(load.registers):
        shared = Register(traffic, register)
        found += [shared.write(traffic.client(f"w{register}.{n}")) for n in range(load.writers)]
        found += [shared.read(traffic.client(f"r{register}.{n}")) for n in range(load.readers)]
    for lock in range(load.locks):
        found += [hold_locks(traffic.client(f"l{lock}.{n}"), lock) for n in range(load.owners)]
    for session in range(load.sessions):
        found += [contend(traffic.client(f"s{session}.{n}"), session) for n in range(load.contenders)]
    found += [enqueue(traffic.client(f"e{n}")) for n in range(load.enqueuers)]
    found += [work(traffic.client(f"k{n}")) for n in range(load.workers)]
    return found
