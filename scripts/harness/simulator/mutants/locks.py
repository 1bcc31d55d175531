"""Mutants that let two clients believe that they hold the same lock, or that break its queue (R81) or reads."""

from __future__ import annotations

import asyncio
from typing import Any

from kvclient import runtime
from kvclient.ops.locks.holder import Holder
from kvclient.ops.locks.lock_queue import LockQueue, Waiter
from kvclient.state.locks import Locks
from kvnode.server.coordinator import validation
from scripts.harness.simulator.patching import Patcher


def lock_is_granted_before_first_renewal(patch: Patcher) -> None:
    write = Holder._write

    async def mutated(holder: Holder, timeout_s: float) -> None:
        if not holder.token or holder.taken.done():
            await write(holder, timeout_s)

    patch.setattr(Holder, "_write", mutated)


def lease_is_timed_from_the_reply(patch: Patcher) -> None:
    write = Holder._write

    async def mutated(holder: Holder, timeout_s: float) -> None:
        await write(holder, timeout_s)
        holder.loss.at_s = runtime.now_s() + holder._ttl_s

    patch.setattr(Holder, "_write", mutated)


def token_counter_can_be_deleted(patch: Patcher) -> None:
    patch.setattr(validation, "is_token_counter", lambda name: False)


def new_arrival_skips_the_queue(patch: Patcher) -> None:
    """A call tries the lock's key before it looks at the queue, so it can win the race against the next waiter."""

    async def mutated(queue: LockQueue, waiter: Waiter) -> bool:
        return True

    patch.setattr(LockQueue, "is_empty", mutated)


def dead_waiters_expire_in_turn(patch: Patcher) -> None:
    """A waiter gives each dead predecessor a TTL of its own, counted from when it starts to watch that predecessor."""
    wait = LockQueue._wait_until_gone

    async def mutated(queue: LockQueue, entry: Any) -> None:
        until_s = queue._context.loop.time() + queue._waiters[0].ttl_s
        await wait(queue, entry)
        if entry in queue._entries:  # a client that leaves in good order removes its entry
            await asyncio.sleep(until_s - queue._context.loop.time())

    patch.setattr(LockQueue, "_wait_until_gone", mutated)


def holder_reads_one_replica(patch: Patcher) -> None:
    """A lock's holder whose client reads one replica can miss what the previous holder has written (R261)."""
    patch.setattr(Locks, "is_any_held", lambda locks: False)
