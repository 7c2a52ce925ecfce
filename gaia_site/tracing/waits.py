"""Child spans for what a request waits for: SQL statements, batched (`Batcher`) work, and Raft nodes.

They are patched in from outside, like OpenTelemetry's own instrumentation, so the traced code needs no
changes. Work that several requests share gets a span in each, lasting as long as that request waited.
"""

import asyncio
import functools
import re
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any

from django.apps import apps
from django.db.backends.utils import CursorWrapper
from opentelemetry.trace import INVALID_SPAN, Span

from coordination.log.client import AsyncNodeClient, NodeClient
from coordination.log.client.lanes import Outcomes
from gaia_site.database.background import Batcher
from gaia_site.tracing.server import begin_child, end

VERBS = frozenset({"SELECT", "INSERT", "UPDATE", "DELETE", "WITH", "SET", "SAVEPOINT", "RELEASE", "ROLLBACK"})
_WORD = re.compile(r"\w+")


def instrument() -> None:
    """Patch the traced methods. Call this once per process."""
    CursorWrapper.execute = _statement(CursorWrapper.execute)
    CursorWrapper.executemany = _statement(CursorWrapper.executemany)
    Batcher.__call__ = _batched(Batcher.__call__)  # type: ignore[method-assign]
    NodeClient.submit = _submit(NodeClient.submit)  # type: ignore[method-assign]
    AsyncNodeClient.submit = _submit_async(AsyncNodeClient.submit)  # type: ignore[method-assign]


@contextmanager
def _child(name: str) -> Generator[Span]:
    span, failure = begin_child(name) or INVALID_SPAN, None
    try:
        yield span
    except Exception as error:
        failure = error
        raise
    finally:
        end(span, failure)


def _statement(execute: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(execute)
    def traced(cursor: CursorWrapper, sql: Any, *args: Any, **kwargs: Any) -> Any:
        with _child("SQL") as span:
            if span.is_recording():
                span.update_name(_summary(str(sql)))
                span.set_attribute("db.system.name", "postgresql")
            return execute(cursor, sql, *args, **kwargs)

    return traced


def _summary(sql: str) -> str:
    """Return the statement's verb and first table, but never its text, which may contain inlined values."""
    words = (found[0] for found in _WORD.finditer(sql))
    verb = next(words, "").upper()
    table = next((word for word in words if word in _tables()), "")
    return f"{verb if verb in VERBS else 'SQL'} {table}".rstrip()


@functools.cache
def _tables() -> frozenset[str]:
    return frozenset(model._meta.db_table for model in apps.get_models(include_auto_created=True))  # noqa: SLF001  Django's public API


def _batched(call: Callable[..., asyncio.Future[Any]]) -> Callable[..., asyncio.Future[Any]]:
    @functools.wraps(call)
    def traced(batcher: Batcher[Any, Any], item: Any) -> asyncio.Future[Any]:
        future = call(batcher, item)
        if (span := begin_child(f"database {batcher.name}")) is not None:
            span.set_attribute("db.system.name", "postgresql")
            future.add_done_callback(lambda done: end(span, None if done.cancelled() else done.exception()))
        return future

    return traced


def _submit(submit: Callable[..., Outcomes]) -> Callable[..., Outcomes]:
    @functools.wraps(submit)
    def traced(client: NodeClient, commands: Sequence[Any], **options: Any) -> Outcomes:
        with _child(_name_of(commands)) as span:
            return _record_outcomes(span, submit(client, commands, **options))

    return traced


def _submit_async(submit: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(submit)
    async def traced(client: AsyncNodeClient, commands: Sequence[Any], **options: Any) -> Outcomes:
        with _child(_name_of(commands)) as span:
            return _record_outcomes(span, await submit(client, commands, **options))

    return traced


def _name_of(commands: Sequence[Any]) -> str:
    return f"node {type(commands[0]).__name__}" if commands else "node"


def _record_outcomes(span: Span, outcomes: Outcomes) -> Outcomes:
    """Record the number of commands, and the revision that the client gets as X-Raft-Index."""
    newest = max((outcome.revision for outcome in outcomes), default=0)
    span.set_attributes({"gaia.commands": len(outcomes), "gaia.raft_index": newest})
    return outcomes
