"""Nemeses that make one node sick, but not dead. A canary checks that applications do not notice (`availability`)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

import kvclient
from kvnode.server.process.fault_injection import SYNC_DELAY_S_MAX
from scripts.harness import availability
from scripts.harness.chaos.cpu_pressure import cpu
from scripts.harness.chaos.nemeses.base import MAJORITY_SERVES, FaultContext, nemesis
from scripts.harness.chaos.probes import Probe
from scripts.harness.chaos.workload import connect_to

INVISIBLE: Final = MAJORITY_SERVES + " No call of a client that reaches all nodes fails, and after 2 s few are slow."
_HEALTHY_S: Final = 0.5
"""How long the canaries run before the onset, so that their clients know the usual latencies."""
_SLOW_S: Final = 0.15
"""The longest call that is not slow on an idle machine. It is multiplied by the measured CPU slowdown."""
_SLOW_SHARE_MAX: Final = 0.1


@asynccontextmanager
async def _watched(
    ctx: FaultContext, victim: str, *, is_disk: bool = False, is_large: bool = False
) -> AsyncIterator[None]:
    """Run canaries for the duration of the block, which makes `victim` sick and waits for the whole window.

    Their calls are checked only if no other nemesis is running.
    """
    if not ctx.is_alone:
        yield
        return
    cluster, prefix, before = ctx.cluster, f"canary-{time.monotonic_ns()}", cpu()
    async with AsyncExitStack() as stack:
        kv = await stack.enter_async_context(await kvclient.connect(cluster.addresses))
        canaries = [availability.Canary(kv, prefix, "counters", is_large=is_large)]
        if is_disk and cluster.replicas == len(cluster.names):
            kv = await stack.enter_async_context(await connect_to(cluster.address(victim)))
            canaries.append(availability.Canary(kv, f"{prefix}-pinned", "counters", is_pinned=True))
        running = asyncio.gather(*(canary.run(ctx.seconds) for canary in canaries))
        stack.callback(running.cancel)
        await asyncio.sleep(_HEALTHY_S)
        onset_s = asyncio.get_running_loop().time()
        yield
        await running
    slow_s = _SLOW_S * cpu().slowdown(before)
    for canary in canaries:
        found = availability.violations(canary.calls, onset_s, slow_s, _SLOW_SHARE_MAX)
        for message in found or [f"{len(canary.calls)} calls were not affected"]:
            ctx.record_canary(Probe(victim, message, is_ok=not found))


def _links_of(ctx: FaultContext, victim: str) -> set[tuple[str, str]]:
    return {pair for pair in ctx.all_links() if victim in pair}


async def _delay_syncs(ctx: FaultContext, delay_s: float, what: str) -> None:
    victim = ctx.victim()
    async with _watched(ctx, victim, is_disk=True):
        ctx.log(f"every fsync on {victim} {what}")
        ctx.cluster.set_disk(victim, sync_delay_s=delay_s)
        try:
            await ctx.wait(1.0)
        finally:
            ctx.cluster.set_disk(victim)
            ctx.log(f"fsync on {victim} is back to normal")


@nemesis(INVISIBLE, "disk")
async def hanging_sync(ctx: FaultContext) -> None:
    """Let one node's fsync hang."""
    await _delay_syncs(ctx, SYNC_DELAY_S_MAX, "hangs")


@nemesis(INVISIBLE, "disk")
async def overdue_sync(ctx: FaultContext) -> None:
    """Delay every fsync of one node by 200 ms or 2 s."""
    delay_s = ctx.rng.choice([0.2, 2.0])
    await _delay_syncs(ctx, delay_s, f"is delayed by {delay_s:g} s")


@nemesis(INVISIBLE, "process")
async def starved(ctx: FaultContext) -> None:
    """Give one node's process a tenth of the time, with SIGSTOP and SIGCONT."""
    victim = ctx.victim()
    async with _watched(ctx, victim):
        ctx.log(f"{victim} runs for a tenth of the time")
        until_s = time.monotonic() + ctx.seconds
        try:
            while time.monotonic() < until_s:
                await ctx.cluster.control("pause", victim)
                await asyncio.sleep(0.3)
                await ctx.cluster.control("resume", victim)
                await asyncio.sleep(0.03)
        finally:
            await ctx.cluster.control("resume", victim)
            ctx.log(f"{victim} runs at full speed again")


@nemesis(INVISIBLE, "cut")
async def cut_off(ctx: FaultContext) -> None:
    """Cut one node off from its peers, but not from its clients."""
    victim = ctx.victim()
    async with _watched(ctx, victim):
        ctx.log(f"{victim} reaches only its clients")
        await ctx.cluster.cut(_links_of(ctx, victim))
        try:
            await ctx.wait(1.0)
        finally:
            await ctx.cluster.cut(())
            ctx.log("the partition is healed")


async def _slow_links(ctx: FaultContext, what: str, delay_ms: int = 0, bytes_per_s: int = 0) -> None:
    victim = ctx.victim()
    async with _watched(ctx, victim, is_large=bytes_per_s > 0):
        ctx.log(f"links of {victim}: {what}")
        await ctx.cluster.slow(_links_of(ctx, victim), delay_ms, bytes_per_s=bytes_per_s)
        try:
            await ctx.wait(1.0)
        finally:
            await ctx.cluster.slow((), 0)
            ctx.log("network delays removed")


@nemesis(INVISIBLE, "pace")
async def distant_node(ctx: FaultContext) -> None:
    """Add 100 ms in each direction between one node and its peers."""
    await _slow_links(ctx, "100 ms added in each direction", delay_ms=100)


@nemesis(INVISIBLE, "pace")
async def large_values(ctx: FaultContext) -> None:
    """Limit one node's links to 1 MB/s while a client writes values of 1 MiB."""
    await _slow_links(ctx, "limited to 1 MB/s", bytes_per_s=availability.SLOW_LINK_BYTES_PER_S)
