"""Plain `daphne gaia_site.asgi:application` also serves the whole site, within the same limit on bodies."""

import asyncio
import re
from itertools import repeat
from pathlib import Path

import aiohttp
import pytest
import urllib3

from tests.api.live import DAPHNE, Web


async def test_plain_daphne_serves_hot_routes_django_views_and_websockets(site):
    web = Web(site.cluster, command=DAPHNE).start()
    try:
        authorization = {"Authorization": f"Bearer {site.secrets['agent']}"}
        async with aiohttp.ClientSession(web.url, headers=authorization) as http:
            wish = {"session_name": "nobody", "lease_token": 1}
            async with http.post("/api/v1/tasks/claim", json=wish) as hot:
                assert hot.status == 404
            async with http.get("/api/v1/tasks") as page:
                assert page.status == 200
            async with http.ws_connect("/ws/coordination/") as link:
                assert (await link.receive_json(timeout=10))["type"]
            async with http.request("ANYTHING", "/healthz"):
                pass
            measured = ""
            async with asyncio.timeout(20):  # a request is counted after its response is sent
                while 'method="other"' not in measured:
                    async with http.get("/metrics") as answer:
                        measured = await answer.text()
            assert "ANYTHING" not in measured
            assert 'gaia_http_requests_total{method="POST",status="500"} 0.0' in measured
    finally:
        web.close()


@pytest.mark.parametrize("is_chunked", [False, True])
def test_plain_daphne_does_not_keep_an_oversized_body(site, is_chunked):
    web = Web(site.cluster, command=DAPHNE).start()
    try:
        megabyte, count = bytes(2**20), 200
        headers = {} if is_chunked else {"Content-Length": str(count * len(megabyte))}
        urllib3.request("GET", f"{web.url}/api/v1/tasks", timeout=20)
        before_kib = peak_memory_kib(web.process.pid)

        answer = urllib3.request(
            "POST", f"{web.url}/api/v1/tasks", body=repeat(megabyte, count), headers=headers, timeout=60
        )

        assert answer.status == 413
        assert peak_memory_kib(web.process.pid) - before_kib < 50 * 1024
    finally:
        web.close()


def peak_memory_kib(pid: int) -> int:
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
