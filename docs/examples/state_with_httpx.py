#!/usr/bin/env python3
"""Dapr's state API with `httpx` and asyncio: save, get, delete, compare-and-swap and create-if-absent.

Start a cluster with `kvnode up`, then run this.
"""

import asyncio
import os
import random

import httpx

STATE = os.environ.get("DAPR_HTTP_ENDPOINT", "http://127.0.0.1:3500") + "/v1.0/state/statestore"
WRITERS, ROUNDS = 4, 5


async def get(http: httpx.AsyncClient, key: str) -> httpx.Response:
    """Read a key. An error must not count as a missing key."""
    return (await http.get(f"{STATE}/{key}")).raise_for_status()


async def save_get_delete(http: httpx.AsyncClient) -> None:
    order = {"key": "order-2", "value": {"item": "tea", "cents": 1250}}
    (await http.post(STATE, json=[order])).raise_for_status()
    found = await get(http, "order-2")
    print("order-2 is", found.json(), "with the ETag", found.headers["etag"])
    (await http.delete(f"{STATE}/order-2")).raise_for_status()
    gone = await get(http, "order-2")
    print("after the delete the status is", gone.status_code)  # 204: the key does not exist
    assert gone.status_code == 204


async def add_one(http: httpx.AsyncClient, key: str) -> None:
    """Increment a shared counter with compare-and-swap: write with the ETag that was read, and retry on a mismatch."""
    while True:
        read = await get(http, key)
        count = read.json() if read.status_code == 200 else 0
        etag = {"etag": read.headers["etag"]} if read.status_code == 200 else {}  # with no ETag, first-write creates
        item = {"key": key, "value": count + 1, "options": {"concurrency": "first-write"}, **etag}
        written = await http.post(STATE, json=[item])
        if written.is_success:
            return
        if written.status_code != 409:  # 409: another writer got there first
            raise RuntimeError(f"{written.status_code} {written.headers.get('x-outcome')}: {written.text}")
        await asyncio.sleep(random.random() * 0.02)


async def concurrent_writers(http: httpx.AsyncClient) -> None:
    (await http.delete(f"{STATE}/visitors")).raise_for_status()

    async def writer() -> None:
        for _ in range(ROUNDS):
            await add_one(http, "visitors")

    await asyncio.gather(*(writer() for _ in range(WRITERS)))
    visitors = (await get(http, "visitors")).json()
    print(f"{WRITERS} writers added {ROUNDS} each: visitors is {visitors}")
    assert visitors == WRITERS * ROUNDS


async def create_if_absent(http: httpx.AsyncClient) -> None:
    (await http.delete(f"{STATE}/captain")).raise_for_status()
    items = [{"key": "captain", "value": name, "options": {"concurrency": "first-write"}} for name in ("ada", "bob")]
    responses = await asyncio.gather(*(http.post(STATE, json=[item]) for item in items))
    statuses = sorted(response.status_code for response in responses)
    print("of two concurrent creates, one returned", statuses[0], "and the other", statuses[1])
    assert statuses == [204, 409]


async def main() -> None:
    async with httpx.AsyncClient(timeout=10) as http:
        await save_get_delete(http)
        await concurrent_writers(http)
        await create_if_absent(http)


asyncio.run(main())
