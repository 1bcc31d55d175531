"""Mutants that let two clients believe that they hold the same lock (R81)."""

from __future__ import annotations

from kvclient import runtime
from kvclient.ops.lock import Lease
from scripts.harness.simulator.patching import Patcher


def lock_is_granted_before_first_renewal(patch: Patcher) -> None:
    write = Lease._write

    async def mutated(lease: Lease, timeout_s: float) -> None:
        if not lease.token or lease.taken.done():
            await write(lease, timeout_s)

    patch.setattr(Lease, "_write", mutated)


def lease_is_timed_from_the_reply(patch: Patcher) -> None:
    write = Lease._write

    async def mutated(lease: Lease, timeout_s: float) -> None:
        await write(lease, timeout_s)
        lease.lost.at_s = runtime.now_s() + lease._ttl_s

    patch.setattr(Lease, "_write", mutated)
