#!/usr/bin/env python3
"""Dapr's Python SDK (`pip install dapr`) without a sidecar: save, get, delete, compare-and-swap and create-if-absent.

Start a cluster with `kvnode up`, then run this.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from dapr.clients import DaprClient
from dapr.clients.grpc._state import Concurrency, StateOptions

STORE = "statestore"
FIRST_WRITE = StateOptions(concurrency=Concurrency.first_write)
LAST_WRITE = StateOptions(concurrency=Concurrency.last_write)
WRITERS, ROUNDS = 4, 5


def save_get_delete(dapr: DaprClient) -> None:
    dapr.save_state(STORE, "order-3", '{"item": "tea"}', options=LAST_WRITE)
    found = dapr.get_state(STORE, "order-3")
    print("order-3 is", found.json(), "with the ETag", found.etag)
    dapr.delete_state(STORE, "order-3", options=LAST_WRITE)
    gone = dapr.get_state(STORE, "order-3")
    print("after the delete the data is", gone.data)  # empty, and without an ETag: the key does not exist
    assert (gone.data, gone.etag) == (b"", "")


def add_one(dapr: DaprClient, key: str) -> None:
    """Increment a shared counter with compare-and-swap: write with the ETag that was read, and retry on a mismatch."""
    while True:
        read = dapr.get_state(STORE, key)
        count = int(read.data or b"0")
        try:
            dapr.save_state(STORE, key, str(count + 1), etag=read.etag or None, options=FIRST_WRITE)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.ABORTED:  # ABORTED: another writer got there first
                raise
            time.sleep(random.random() * 0.02)
        else:
            return


def concurrent_writers(dapr: DaprClient) -> None:
    dapr.delete_state(STORE, "guests", options=LAST_WRITE)
    with ThreadPoolExecutor(WRITERS) as writers:  # unlike a plain thread, it passes errors on
        list(writers.map(lambda _: add_one(dapr, "guests"), range(WRITERS * ROUNDS)))
    guests = int(dapr.get_state(STORE, "guests").data)
    print(f"{WRITERS} writers added {ROUNDS} each: guests is {guests}")
    assert guests == WRITERS * ROUNDS


def create_if_absent(dapr: DaprClient) -> None:
    dapr.delete_state(STORE, "host", options=LAST_WRITE)
    dapr.save_state(STORE, "host", "ada", options=FIRST_WRITE)
    code = None
    try:
        dapr.save_state(STORE, "host", "bob", options=FIRST_WRITE)
    except grpc.RpcError as error:
        code = error.code()
    print("the second create returned", code)
    assert code is grpc.StatusCode.ABORTED


with DaprClient() as client:
    save_get_delete(client)
    concurrent_writers(client)
    create_if_absent(client)
