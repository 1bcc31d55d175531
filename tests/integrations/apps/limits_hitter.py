"""Hits one limit with each strategy, and prints how many hits were allowed. It reports its progress and waits once."""

import asyncio
import json
import sys

import limits.aio

import kvclient.integrations.limits  # noqa: F401

url, amount, hits = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
LIMIT = limits.RateLimitItemPerYear(amount, 40)  # no window ends during the test


async def main():
    is_async = url.startswith("async+")
    storage = limits.storage.storage_from_string(url)
    strategies = (limits.aio if is_async else limits).strategies.STRATEGIES
    allowed = dict.fromkeys(strategies, 0)
    for number in range(hits):
        if number == 1:
            print("connected", flush=True)
            sys.stdin.readline()
        if number == 4:
            print("running", flush=True)
        for name, strategy in strategies.items():
            hit = strategy(storage).hit(LIMIT, "shared")
            allowed[name] += await hit if is_async else hit
    print(json.dumps(allowed))


asyncio.run(main())
