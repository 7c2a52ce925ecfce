"""The bound on the memory of large request bodies, whichever part of the site serves them."""

import asyncio
import gzip
from base64 import b64encode
from collections.abc import AsyncIterator
from functools import partial

import pytest

from gaia_site.api.bodies import inflate
from gaia_site.keys import issue_key, principal_of
from gaia_site.problems import Problem
from gaia_site.web import large_bodies
from gaia_site.web.large_bodies import FREE_BYTES, LargeBodies

LARGE = bytes(100_000)


class Site:
    """A view that reads its body and then waits, in front of which four `LARGE` bodies fit."""

    def __init__(self) -> None:
        self.calls: list[asyncio.Task[None]] = []
        self._application = LargeBodies(self._view)

    async def _view(self, scope, receive, send) -> None:
        while True:
            await receive()

    async def admits(
        self,
        *parts: bytes,
        address: str = "a",
        is_whole: bool = True,
        request: str = "POST /mcp",
        refusal: str = "overloaded",
        **headers: str,
    ) -> bool:
        messages = asyncio.Queue()
        for number, part in enumerate(parts, 1):
            more = number < len(parts) or not is_whole
            messages.put_nowait({"type": "http.request", "body": part, "more_body": more})
        named = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
        method, path = request.split()
        scope = {"method": method, "path": path, "headers": named, "client": (address, 1)}
        self.calls.append(call := asyncio.create_task(self._application(scope, messages.get, None)))
        await asyncio.sleep(0)
        assert not call.done() or call.exception().slug == refusal
        return not call.done()

    async def end_all(self) -> None:
        for call in self.calls:
            call.cancel()
        await asyncio.gather(*self.calls, return_exceptions=True)


@pytest.fixture
async def site(monkeypatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(large_bodies, "BUDGET_BYTES", 4 * len(LARGE))
    site = Site()
    yield site
    await site.end_all()


@pytest.mark.parametrize("is_whole", [True, False])
async def test_one_sender_leaves_a_quarter_to_the_others_and_all_is_released_in_the_end(site, is_whole):
    for _ in range(2):
        admitted = [await site.admits(LARGE, address=one, is_whole=is_whole) for one in "aaaabc"]

        assert admitted == [True, True, True, False, True, False]
        assert await site.admits(bytes(FREE_BYTES))
        await site.end_all()


async def test_body_that_is_refused_halfway_releases_what_it_held(site):
    assert not await site.admits(LARGE, LARGE, LARGE, LARGE)
    assert await site.admits(LARGE, LARGE, LARGE)


async def test_announcing_a_large_body_takes_no_room(site):
    assert all([await site.admits(b"", is_whole=False, content_length="300000") for _ in range(9)])
    assert await site.admits(LARGE * 3)


@pytest.mark.parametrize("cut", [-9, -3, -1])
async def test_gzipped_body_counts_with_its_decompressed_size(site, cut):
    packed = gzip.compress(LARGE * 2)

    admitted = [await site.admits(packed[:cut], packed[cut:], content_encoding="gzip") for _ in range(2)]

    assert admitted == [True, False]


async def test_end_of_a_body_that_is_not_gzipped_is_not_taken_for_its_size(site):
    assert await site.admits(b'{"wait_s": 5}', content_encoding="identity")


def test_gzipped_body_that_understates_its_size_is_rejected():
    with pytest.raises(Problem):
        inflate(gzip.compress(LARGE)[:-4] + (1).to_bytes(4, "little"), "gzip")


@pytest.mark.parametrize(("body", "encoding"), [(LARGE, ""), (b"\xff" * 4, "gzip")], ids=["plain", "gzip"])
async def test_event_stream_cannot_hold_a_large_body(site, body, encoding):
    stream = {"request": "GET /api/v1/events", "refusal": "payload-too-large"}

    assert not await site.admits(body, content_encoding=encoding, **stream)


def known_secret(owner, scope: str) -> str:
    """Return the secret of a key that this process has checked before."""
    _, secret = issue_key(name=scope, owner=owner, scopes=[scope])
    principal_of(secret)
    return secret


@pytest.fixture
def secret(admin_user) -> str:
    return known_secret(admin_user, "metrics:write")


@pytest.fixture
def bearers(admin_user) -> dict[str, list[str]]:
    scopes = ("metrics:write", "agent")
    return {one: [f"Bearer {known_secret(admin_user, one)}" for _ in range(2)] for one in scopes}


async def test_apps_leave_room_for_agents_and_agents_for_their_heartbeats(site, bearers):
    for first, second in bearers.values():
        admitted = [await site.admits(LARGE, authorization=one) for one in [first] * 3 + [second] * 2]

        assert admitted == [True] * 4 + [False]

    beats = partial(site.admits, LARGE, request="POST /api/v1/heartbeats")
    assert not await beats(authorization=bearers["metrics:write"][0])
    assert [await beats(authorization=bearers["agent"][0]) for _ in range(4)] == [True] * 3 + [False]
    assert await beats(authorization=bearers["agent"][1])


async def test_known_key_has_its_own_budget_and_is_one_sender_however_it_is_written(site, secret):
    invented = [await site.admits(LARGE, address=one, authorization=f"Bearer {one}") for one in "abcde"]

    basic = [f"Basic {b64encode(f'{user}:{secret}'.encode()).decode()}" for user in "abcd"]
    known = [await site.admits(LARGE, address=one, authorization=one) for one in basic]

    assert (invented, known) == ([True] * 4 + [False], [True] * 3 + [False])
