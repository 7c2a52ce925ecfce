"""A COPY that takes two round trips to PostgreSQL, including the COMMIT.

psycopg would send the data in chunks and the COMMIT separately. Each of those costs an iteration of the busy
event loop, during which the server sits idle with the transaction open.
"""

from psycopg import AsyncConnection, OperationalError
from psycopg.abc import PQGen
from psycopg.errors import error_from_result
from psycopg.generators import execute, fetch_many
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn, PGresult
from psycopg.waiting import Ready, Wait


async def copy(connection: AsyncConnection, statements: str, data: bytes) -> None:
    """Run the COPY … FROM STDIN at the start of `statements` with `data`, then any statements after it.

    PostgreSQL logs statements that fail, so `statements` must not contain data from a request.
    """
    connection.pgconn.send_query(statements.encode())
    await connection.wait(_checked(connection, execute(connection.pgconn)))
    await connection.wait(_checked(connection, _send_all(connection.pgconn, data)))


def _send_all(pgconn: PGconn, data: bytes) -> PQGen[list[PGresult]]:
    # libpq buffers whatever the socket does not accept at once.
    if not (pgconn.put_copy_data(data) and pgconn.put_copy_end()):
        raise OperationalError(f"no memory to send {len(data)} bytes")
    while pgconn.flush():
        while not (ready := (yield Wait.RW)):
            pass  # The wait was cancelled. Keep waiting until the cancellation has reached the server.
        if ready & Ready.R:
            pgconn.consume_input()
    return (yield from fetch_many(pgconn))


def _checked(connection: AsyncConnection, exchange: PQGen[list[PGresult]]) -> PQGen[None]:
    """Run `exchange` and raise its first error, inside `wait`, where a watched connection notes a full disk."""
    for result in (yield from exchange):
        if result.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(result, encoding=connection.info.encoding)
