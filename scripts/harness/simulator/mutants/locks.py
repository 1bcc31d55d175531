"""Locks that two believe to hold (R81)."""

from __future__ import annotations

from kvclient import runtime
from kvclient.ops.lock import Lease
from scripts.harness.simulator.patching import Patcher


def a_lock_is_held_before_its_first_renewal(patch: Patcher) -> None:
    write = Lease._write

    async def hasty(lease: Lease, timeout_s: float) -> None:
        if not lease.token or lease.taken.done():
            await write(lease, timeout_s)

    patch.setattr(Lease, "_write", hasty)


def a_lock_lasts_from_the_answer_on(patch: Patcher) -> None:
    write = Lease._write

    async def generous(lease: Lease, timeout_s: float) -> None:
        await write(lease, timeout_s)
        lease.lost.at_s = runtime.now_s() + lease._ttl_s

    patch.setattr(Lease, "_write", generous)
