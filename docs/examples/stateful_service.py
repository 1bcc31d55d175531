#!/usr/bin/env python3
"""The five requests of a service whose instances share state through Dapr's HTTP API.

Start a cluster with `kvnode up -d --store redis-store`, then run this. The store has the name that Dapr's guide to
stateful services uses; no Redis is involved.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import requests

STORE = os.environ.get("DAPR_HTTP_ENDPOINT", "http://127.0.0.1:3500") + "/v1.0/state/redis-store"
SEATS = f"{STORE}/seats"
DONE, CONFLICT = 204, 409
ATTEMPTS = 20


def save(seats: int) -> None:
    requests.post(STORE, json=[{"key": "seats", "value": seats}]).raise_for_status()


def load() -> tuple[int, str]:
    """Return the number of free seats, and the ETag of that version."""
    found = requests.get(SEATS)
    found.raise_for_status()
    return found.json(), found.headers["ETag"]


def save_if_unchanged(seats: int, etag: str) -> bool:
    """Return False if another write came first. Other failures raise, because the write may have been applied."""
    item = {"key": "seats", "value": seats, "etag": etag, "options": {"concurrency": "first-write"}}
    reply = requests.post(STORE, json=[item])
    if reply.status_code != CONFLICT:
        reply.raise_for_status()
    return reply.status_code == DONE


def book(count: int) -> None:
    for _ in range(ATTEMPTS):
        free, etag = load()
        if save_if_unchanged(free - count, etag):
            return
    raise RuntimeError(f"other bookings came first {ATTEMPTS} times")


save(40)
print("1. a save has reached a majority")

print("2. a get returns", load()[0])

requests.delete(SEATS).raise_for_status()
print("3. after a delete, a get returns", requests.get(SEATS).text or "nothing")

save(40)
_, old = load()
saves = [save_if_unchanged(seats, old) for seats in (39, 38)]
_, new = load()  # each save changes the ETag
deletes = [requests.delete(SEATS, headers={"If-Match": etag}).status_code for etag in (old, new)]
print(f"4. two saves with one ETag: {saves}; deletes with the old and the new one: {deletes}")

save(40)
with ThreadPoolExecutor() as instances:
    list(instances.map(book, (1, 2, 3, 4)))
print("5. four concurrent bookings, retried on conflicts, leave", load()[0])
