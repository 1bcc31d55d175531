#!/usr/bin/env python3
"""Leader election with a lock and a fencing token: one process leads, and a standby takes over if it dies.

Start a cluster with `kvnode up`.  Run `leader.py ada` and `leader.py bob` in two terminals, and `leader.py` in a third,
which prints the current leader. Then stop the leader with `kill -9`.
"""

import asyncio
import sys
from typing import Any

import kvclient


async def lead(kv: kvclient.Kv, me: str) -> None:
    """Acquire the leader lock, then work until the lease is lost."""
    async with kv.lock("leader", ttl=3, value=me) as lease:
        print(me, "leads", flush=True)
        while not lease.lost:
            await kv.update("report", lambda old: next_report(old, lease.token, me), default={"token": 0, "steps": 0})
            await asyncio.sleep(0.2)


async def follow(kv: kvclient.Kv) -> None:
    previous = None
    async for lock in kv.watch("leader", wait_for_cluster=True):
        leader = lock.value["holder"] if lock else "none"
        if leader != previous:  # the leader's lease renewal every second also triggers the watch
            print("leader:", leader, flush=True)
        previous = leader


def next_report(report: Any, token: int, me: str) -> Any:
    """Return the next report.  The fencing token rejects a leader that stalled and has since been replaced."""
    if report["token"] > token:
        raise PermissionError(f"{me} was replaced")
    return {"token": token, "steps": report["steps"] + 1, "by": me}


async def main() -> None:
    async with kvclient.connect("127.0.0.1:7401") as kv:
        while True:
            try:
                await (lead(kv, sys.argv[1]) if len(sys.argv) > 1 else follow(kv))
            except (kvclient.KvError, PermissionError) as error:  # without a quorum there is no leader
                print(error, file=sys.stderr)
                await asyncio.sleep(1)


asyncio.run(main())
