#!/usr/bin/env python3
"""Dapr's state API with `requests`: save, get, delete, compare-and-swap and create-if-absent.

Start a cluster with `kvnode up`, then run this.
"""

import json
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import requests

STATE = os.environ.get("DAPR_HTTP_ENDPOINT", "http://127.0.0.1:3500") + "/v1.0/state/statestore"
WRITERS, ROUNDS = 4, 5


def save_get_delete() -> None:
    order = {"key": "order-1", "value": {"item": "tea", "cents": 1250}}
    requests.post(STATE, json=[order]).raise_for_status()
    found = requests.get(f"{STATE}/order-1")
    found.raise_for_status()
    print("order-1 is", found.json(), "with the ETag", found.headers["ETag"])
    requests.delete(f"{STATE}/order-1").raise_for_status()
    gone = requests.get(f"{STATE}/order-1")
    gone.raise_for_status()
    print("after the delete the status is", gone.status_code)  # 204: the key does not exist
    assert gone.status_code == 204


def add_one(key: str) -> None:
    """Increment a shared counter with compare-and-swap: write with the ETag that was read, and retry on a mismatch."""
    while True:
        read = requests.get(f"{STATE}/{key}")
        read.raise_for_status()  # an error must not count as a missing key
        count = read.json() if read.status_code == 200 else 0
        item = {"key": key, "value": count + 1, "options": {"concurrency": "first-write"}}
        if read.status_code == 200:
            item["etag"] = read.headers["ETag"]  # with no ETag, first-write creates
        written = requests.post(STATE, json=[item])
        if written.ok:
            return
        if written.status_code != 409:  # 409: another writer got there first
            raise RuntimeError(f"{written.status_code} {written.headers.get('x-outcome')}: {written.text}")
        time.sleep(random.random() * 0.02)


def concurrent_writers() -> None:
    requests.delete(f"{STATE}/visits").raise_for_status()
    with ThreadPoolExecutor(WRITERS) as writers:  # unlike a plain thread, it passes errors on
        list(writers.map(add_one, ["visits"] * WRITERS * ROUNDS))
    total = requests.get(f"{STATE}/visits")
    total.raise_for_status()
    visits = total.json()
    print(f"{WRITERS} writers added {ROUNDS} each: visits is {visits}")
    assert visits == WRITERS * ROUNDS


def create_if_absent() -> None:
    requests.delete(f"{STATE}/leader").raise_for_status()
    statuses = []
    for name in ("ada", "bob"):
        item = {"key": "leader", "value": name, "options": {"concurrency": "first-write"}}
        # The gateway also accepts the array wrapped in a JSON string, and options as headers.
        created = requests.post(STATE, json=json.dumps([item]), headers={"consistency": "strong"})
        if created.status_code != 409:
            created.raise_for_status()
        statuses.append(created.status_code)
    print("the first create returned", statuses[0], "and the second", statuses[1])
    assert statuses == [204, 409]


save_get_delete()
concurrent_writers()
create_if_absent()
