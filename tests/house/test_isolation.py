"""Test processes that run in parallel do not see each other's data."""

import os

import redis


def test_each_test_process_and_its_children_have_their_own_redis_database(settings):
    worker_id = os.environ.get("PYTEST_XDIST_WORKER", "master")
    with redis.Redis.from_url(settings.GAIA.redis_url) as client:
        database = client.client_info()["db"]

    assert settings.GAIA.redis_url == os.environ["REDIS_URL"]
    assert worker_id == "master" or database == 1 + int(worker_id.removeprefix("gw"))
