#!/usr/bin/env python3
"""Leader election with a lock: one process leads, and a standby takes over if it dies.

Start a cluster with `kvnode up`.  Run `leader.py ada` and `leader.py bob` in two terminals, and `leader.py` in a third,
which prints the current leader. Then stop the leader with `kill -9`.
"""

import asyncio
import sys
from functools import partial

import kvclient


async def lead(kv: kvclient.Kv, me: str) -> None:
    """Acquire the leader lock, then work until the lease is lost."""
    async with kv.lock("leader", ttl=3, value=me) as lease:
        print(me, "leads", flush=True)
        while not lease.lost:
            # A leader that stalls here and is replaced writes nothing, and gets LockNotAcquired.
            await kv.atomically(partial(count_step, me), lease=lease)
            await asyncio.sleep(0.2)


async def follow(kv: kvclient.Kv) -> None:
    previous = None
    async for lock in kv.watch("leader", wait_for_cluster=True):
        leader = lock.value["holder"] if lock else "none"
        if leader != previous:  # the leader's lease renewal every second also triggers the watch
            print("leader:", leader, flush=True)
        previous = leader


async def count_step(me: str, tx: kvclient.Transaction) -> None:
    report = await tx.get("report")
    tx.put("report", {"steps": report.value["steps"] + 1 if report else 1, "by": me})


async def main() -> None:
    async with kvclient.connect(lazy=True) as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        while True:
            try:
                await (lead(kv, sys.argv[1]) if len(sys.argv) > 1 else follow(kv))
            except kvclient.KvError as error:  # without a quorum there is no leader
                print(error, file=sys.stderr)
                await asyncio.sleep(1)


asyncio.run(main())
