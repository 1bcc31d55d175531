#!/usr/bin/env python3
"""A job queue with at-least-once delivery: if a worker dies, another worker restarts its job.

Jobs are numbered by the counter "submitted", and a worker draws the next number from the counter "taken". Workers
therefore do not compete for a job, and never list the waiting ones. Every few seconds, a worker retries the jobs that
were taken but are neither finished nor locked.

Jobs must be idempotent. A job runs twice if its worker dies or is partitioned after finishing it but before deleting
it. It also runs twice if it finishes before a retry of its submission.

Start a cluster with `kvnode up`. Run `job_queue.py` for each worker, and `job_queue.py NAME SECONDS` to submit a job.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import kvclient

TRIES_MAX = 5
"""A job is abandoned after this many attempts. `kvnode scan --store jobs --values failed/` lists such jobs."""
RETRY_S = 2
"""The interval at which a worker looks for jobs that have failed or lost their worker."""
SUBMIT_RETRIES_MAX = 20

Handler = Callable[[Any], Awaitable[None]]


class Done(Exception):
    """Another worker has already finished the job."""


def key_of(number: int) -> str:
    return f"job/{number:015}"


async def submit(jobs: kvclient.Store, name: str, work: Any) -> None:
    """Enqueue a job. It is safe to retry, because a name that is already queued counts as the same job."""

    async def enqueue(tx: kvclient.Transaction) -> None:
        if await tx.get(f"name/{name}") is None:
            last = await tx.get("submitted")
            if last is None:
                tx.put("taken", 0)
            number = last.value + 1 if last else 1
            tx.put("submitted", number)
            tx.put(f"name/{name}", number)
            tx.put(key_of(number), {"name": name, "work": work, "tries": 1})

    for _ in range(SUBMIT_RETRIES_MAX):
        try:
            return await jobs.atomically(enqueue)
        except kvclient.InvalidRequest:
            raise  # a bug in the caller, not an outage
        except kvclient.KvError as error:
            print("will retry after", repr(error), file=sys.stderr)
            await asyncio.sleep(0.5)
    return await jobs.atomically(enqueue)


def count_attempt(job: Any) -> Any:
    if job is None:
        raise Done
    return {**job, "tries": job["tries"] + 1}


async def run(jobs: kvclient.Store, job: kvclient.Item, handler: Handler) -> None:
    """Run a job and delete it. A job that fails stays queued."""
    # The ETag guards the whole transaction, so a late worker cannot delete the name of a newer job.
    changes: dict[str, Any] = {job.key: kvclient.Delete(etag=job.etag), f"name/{job.value['name']}": kvclient.Delete()}
    if job.value["tries"] > TRIES_MAX:
        changes[f"failed/{job.key}"] = kvclient.Put(job.value)
    else:
        try:
            await handler(job.value["work"])
        except Exception as error:
            print("will retry", job.value["name"], "after", repr(error), file=sys.stderr)
            return
    with suppress(kvclient.EtagMismatch):  # another worker has restarted the job
        await jobs.transact(changes)


async def run_first_attempt(jobs: kvclient.Store, key: str, handler: Handler) -> None:
    """Run a job that this worker has taken. A short one ends before any retry, so it needs no lock."""

    async def lock_soon() -> None:
        await asyncio.sleep(RETRY_S / 4)
        async with jobs.lock(f"worker/{key}", ttl=3):
            await asyncio.Event().wait()

    locking = asyncio.create_task(lock_soon())
    try:
        if job := await jobs.get(key):
            await run(jobs, job, handler)
    finally:
        locking.cancel()


async def retry(jobs: kvclient.Store, key: str, handler: Handler) -> None:
    """Run a job again, unless another worker has locked or finished it."""
    with suppress(kvclient.LockNotAcquired, Done):
        async with jobs.lock(f"worker/{key}", ttl=3, wait=0):
            await run(jobs, await jobs.update(key, count_attempt), handler)


async def take_next(jobs: kvclient.Store, submitted: int) -> int | None:
    """Return the number of a job that no other worker gets, or None if all up to `submitted` are taken."""
    with suppress(kvclient.OperationRefused):
        return (await jobs.incr("taken", max=submitted)).value
    return None


async def run_new(jobs: kvclient.Store, handler: Handler) -> None:
    """Run waiting jobs, and wait for further ones, for `RETRY_S` seconds."""
    loop = asyncio.get_running_loop()
    until = loop.time() + RETRY_S
    changes = jobs.watch("submitted", wait_for_cluster=True)
    while loop.time() < until:
        try:
            submitted = await asyncio.wait_for(anext(changes), until - loop.time())
        except TimeoutError:
            return
        while submitted and (number := await take_next(jobs, submitted.value)):
            await run_first_attempt(jobs, key_of(number), handler)
            if loop.time() >= until:
                return


async def list_unfinished(jobs: kvclient.Store) -> list[str]:
    """Return the keys of the jobs that were taken and still exist. If the scan misses one, a later scan finds it."""
    taken = await jobs.get("taken")
    end = key_of(taken.value + 1 if taken else 1)
    return [job.key async for job in jobs.scan("job/", before=end, values=False, complete=False)]


async def work(jobs: kvclient.Store, handler: Handler) -> None:
    """Run jobs as they are submitted, until cancelled."""
    while True:
        try:
            unfinished = await list_unfinished(jobs)
            await run_new(jobs, handler)  # meanwhile, a live worker finishes or locks each of those jobs
            for key in unfinished:
                if await jobs.exists(key):
                    await retry(jobs, key, handler)
        except kvclient.KvError as error:  # there is no quorum, for example; the jobs stay queued
            print("will retry after", repr(error), file=sys.stderr)
            await asyncio.sleep(1)


async def wait(seconds: float) -> None:
    print("started waiting", seconds, "s", flush=True)
    await asyncio.sleep(seconds)
    print("finished waiting", seconds, "s", flush=True)


async def main() -> None:
    async with kvclient.connect(lazy=True) as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        jobs = kv.store("jobs")
        if len(sys.argv) == 3:
            await submit(jobs, sys.argv[1], float(sys.argv[2]))
            print("submitted", sys.argv[1])
        else:
            await work(jobs, wait)


if __name__ == "__main__":
    asyncio.run(main())
