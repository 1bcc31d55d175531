#!/usr/bin/env python3
"""A fixed-window rate limiter: each user gets a limited number of requests per minute across all web servers.

A window starts with the user's first request, so up to twice the limit can pass in 60 seconds that span two windows.

Start a cluster with `kvnode up`, then run this.
"""

import asyncio
import uuid

import kvclient


async def is_allowed(requests: kvclient.Store, user: str, limit: int = 100, window_s: float = 60) -> bool:
    """Count a request and return whether it is allowed. Fails open if the cluster is unavailable."""
    try:
        count = await requests.incr(user, ttl=window_s)  # the first request sets the TTL, starting the window
    except kvclient.InvalidRequest:
        raise  # a bug in the call above, not an outage
    except kvclient.KvError:
        return True
    return count.value <= limit


async def main() -> None:
    async with kvclient.connect(lazy=True) as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        requests = kv.store("requests")
        user = str(uuid.uuid4())  # one whom no earlier run has counted
        results = await asyncio.gather(*(is_allowed(requests, user, limit=5) for _ in range(8)))
        print(results.count(True), "of", len(results), "requests may pass")


if __name__ == "__main__":
    asyncio.run(main())
