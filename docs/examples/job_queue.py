#!/usr/bin/env python3
"""A job queue with at-least-once delivery: if a worker dies, another worker restarts its job.

Jobs must be idempotent. A job runs twice if its worker dies or is partitioned after finishing it but before deleting
it. Every worker scans the whole queue, so this suits thousands of waiting jobs, not millions.

Start a cluster with `kvnode up`. Run `job_queue.py` for each worker, and `job_queue.py NAME SECONDS` to submit a job.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import kvclient

TRIES_MAX = 5
"""A job is abandoned after this many attempts. `kvnode scan --store jobs --values job/` still lists it."""


class Done(Exception):
    """Another worker has already finished the job."""


async def submit(jobs: kvclient.Store, name: str, work: Any) -> None:
    """Enqueue a job. It is safe to retry, because a name that is already queued counts as the same job."""
    with suppress(kvclient.EtagMismatch):
        await jobs.put(f"job/{name}", {"work": work, "tries": 0}, create=True)
    await jobs.incr("submitted")


def count_attempt(job: Any) -> Any:
    if job is None:
        raise Done
    return {**job, "tries": job["tries"] + 1}


async def run_waiting(jobs: kvclient.Store, handler: Callable[[Any], Awaitable[None]]) -> None:
    """Run every waiting job that no other worker has locked."""
    async for waiting in jobs.scan("job/", complete=True):
        if waiting.value["tries"] < TRIES_MAX:
            with suppress(kvclient.LockNotAcquired, kvclient.EtagMismatch, Done):  # another worker has or had the job
                async with jobs.lock(f"worker/{waiting.key}", ttl=3, wait=0):
                    job = await jobs.update(waiting.key, count_attempt)
                    await handler(job.value["work"])
                    await jobs.delete(job.key, etag=job.etag)  # unless another worker has restarted it


async def work(jobs: kvclient.Store, handler: Callable[[Any], Awaitable[None]]) -> None:
    """Run jobs as they are submitted, until cancelled."""
    while True:
        try:
            submitted = await jobs.get("submitted")  # read before the scan, so that no job is missed
            await run_waiting(jobs, handler)
            with suppress(TimeoutError):
                async with asyncio.timeout(2):  # rescan for the jobs of dead workers, which trigger no event
                    async for now in jobs.watch("submitted"):
                        if now != submitted:
                            break
        except Exception as error:  # the job failed or there is no quorum; the job stays queued
            print("will retry:", repr(error), file=sys.stderr)
            await asyncio.sleep(1)


async def wait(seconds: float) -> None:
    print("started waiting", seconds, "s", flush=True)
    await asyncio.sleep(seconds)
    print("finished waiting", seconds, "s", flush=True)


async def main() -> None:
    async with kvclient.connect("127.0.0.1:7401") as kv:
        jobs = kv.store("jobs", consistency="strong")
        if len(sys.argv) == 3:
            await submit(jobs, sys.argv[1], float(sys.argv[2]))
        else:
            await work(jobs, wait)


if __name__ == "__main__":
    asyncio.run(main())
