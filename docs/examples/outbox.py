#!/usr/bin/env python3
"""An outbox: jobs that a transaction submits beside its other writes, and that any number of workers run.

A job exists only if its transaction has committed, so an email is sent for each stored order, and for no other. A
transaction that only submits a job makes this a plain job queue.

A job's key begins with its due time, so a scan finds the due jobs, and submissions share no key. A worker claims a job
by moving it to a later time. If the worker dies, the job is simply due again then. The clocks of the machines must
agree to within a few seconds.

Jobs must be idempotent. A job runs twice if its worker dies after doing the work but before deleting the key.

Start a cluster with `kvnode up`. Run `outbox.py` for each worker, and `outbox.py ORDER SECONDS` to place an order whose
confirmation is due after that many seconds.
"""

import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import kvclient

TRIES_MAX = 5
"""A job is abandoned after this many attempts. `kvnode scan --store outbox --values failed/` lists such jobs."""
CLAIM_S = 30
"""How long a worker has a job to itself. The handler is cancelled after half of this time."""
BACKOFF_S = 1
"""The pause after a job's first failure. It doubles with each further one."""
POLL_S = 0.5
PAGE = 32

Handler = Callable[[Any], Awaitable[None]]


def due_in(seconds: float, name: str = "") -> str:
    return f"due/{round((time.time() + seconds) * 1000):015}/{name}"


def submit(tx: kvclient.Transaction, name: str, work: Any, *, delay: float = 0) -> None:
    """Add a job to a transaction. No other waiting job may have the same name."""
    tx.store("outbox").put(due_in(delay, name), {"name": name, "work": work, "tries": 0})


async def move(outbox: kvclient.Store, job: kvclient.Item, key: str, value: Any) -> kvclient.Item:
    """Give a job another key. Raises EtagMismatch if another worker has moved or finished it."""
    return (await outbox.transact({job.key: kvclient.Delete(etag=job.etag), key: kvclient.Put(value)}))[key]


async def run(outbox: kvclient.Store, job: kvclient.Item, handler: Handler) -> None:
    """Claim a job and run it. Raises EtagMismatch if another worker has it."""
    name, tries = job.value["name"], job.value["tries"]
    if tries >= TRIES_MAX:
        await move(outbox, job, f"failed/{name}", job.value)
        return
    # The claim counts the attempt, so a job that kills its workers is abandoned too.
    job = await move(outbox, job, due_in(CLAIM_S, name), {**job.value, "tries": tries + 1})
    try:
        async with asyncio.timeout(CLAIM_S / 2):
            await handler(job.value["work"])
    except Exception as error:
        print(name, "failed with", repr(error), file=sys.stderr)
        await move(outbox, job, due_in(BACKOFF_S * 2**tries * random.uniform(1, 1.5), name), job.value)
    else:
        await outbox.delete(job.key, etag=job.etag)


async def run_due(outbox: kvclient.Store, handler: Handler) -> bool:
    """Run one of the oldest due jobs, unless other workers are faster. Return False if none is due."""
    due = [job async for job in outbox.scan("due/", before=due_in(0), limit=PAGE)]
    if due:
        with suppress(kvclient.EtagMismatch):
            await run(outbox, random.choice(due), handler)  # workers that all chose the first would collide
    return bool(due)


async def work(kv: kvclient.Kv, handler: Handler) -> None:
    """Run jobs as they become due, until cancelled."""
    while True:
        try:
            if await run_due(kv.store("outbox"), handler):
                continue
        except kvclient.KvError as error:  # there is no quorum, for example; the jobs stay where they are
            print("will retry after", repr(error), file=sys.stderr)
        await asyncio.sleep(POLL_S)


async def place_order(kv: kvclient.Kv, order: str, delay: float) -> None:
    """Store an order together with the job that confirms it. This is safe to repeat after any error."""

    async def place(tx: kvclient.Transaction) -> None:
        if await tx.get(order) is None:
            tx.put(order, {"state": "placed"})
            submit(tx, f"confirm-{order}", order, delay=delay)

    await kv.store("orders").atomically(place)


async def confirm(order: str) -> None:
    print("confirmed", order, flush=True)


async def main() -> None:
    async with kvclient.connect(lazy=True) as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        if len(sys.argv) == 3:
            await place_order(kv, sys.argv[1], float(sys.argv[2]))
            print("placed", sys.argv[1])
        else:
            await work(kv, confirm)


if __name__ == "__main__":
    asyncio.run(main())
