"""Clients that compete for a lock."""

from urllib.parse import quote

from coordination.verify.traffic.clients import Client


async def hold_locks(client: Client, number: int) -> None:
    """Repeatedly acquire, renew and release a lock; sometimes let it expire, or release it too late."""
    traffic, rng = client.traffic, client.rng
    ttl_s = traffic.load.lock_ttl_s
    while not client.is_over():
        owner = f"owner-{client.number}"
        key = traffic.names.lock(number)
        path = f"locks/{quote(key, safe='')}"
        body = {"owner_id": owner, "ttl_s": ttl_s, "wait_s": rng.choice([0, 0, 1.0, ttl_s])}
        taken = await client.do("lock.acquire", key, "POST", f"{path}/acquire", body)
        if taken is None or not taken.is_ok:
            await client.think(2)
            continue
        holder = {"owner_id": owner, "fencing_token": taken.body["fencing_token"]}
        for _ in range(rng.choice([0, 0, 1, 2])):
            await client.think()
            renewed = await client.do("lock.renew", key, "POST", f"{path}/renew", holder | {"ttl_s": ttl_s})
            if renewed is None or not renewed.is_ok:
                break
        fate = rng.random()
        if fate < 0.08:
            continue  # leave it to expire, unless this owner's next acquire renews it
        if fate < 0.14:
            await traffic.pause(ttl_s * rng.uniform(0.9, 2.0))
        else:
            await client.think()
        if f"owner-{client.number}" == owner:
            await client.do("lock.release", key, "POST", f"{path}/release", holder)
