"""A smoke test that plain `daphne gaia_site.asgi:application` also serves the whole site."""

import asyncio

import aiohttp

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
    finally:
        web.close()
