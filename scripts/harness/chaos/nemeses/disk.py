"""Disk nemeses: full disks, slow or failing fsync, torn writes and bit flips.

Full-disk behaviour is checked by probing individual nodes (`probes`), because the history does not show which replicas
received a write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvnode.server.storage.errors import REPLACE_NODE_ADVICE
from scripts.harness.chaos import disks, probes
from scripts.harness.chaos.cluster import LocalError
from scripts.harness.chaos.nemeses.base import MAJORITY_SERVES, NOTHING_LOST, FaultContext, nemesis

_REFUSAL = REPLACE_NODE_ADVICE.partition("`")[0]
"""The advice of a damaged node up to its first command, to which options that select the cluster may be added."""


@contextmanager
def _full(ctx: FaultContext, names: list[str]) -> Iterator[None]:
    """Keep the nodes' free space below their reserve. Without a dedicated tmpfs, the full disk is simulated."""
    disk, filling = ctx.cluster.small_disk, None
    for name in names:
        if disk is not None and name == ctx.cluster.tmpfs_node:
            ctx.log(f"the disk of {name} is filled beyond its reserve")
            disk.fill(disks.FULL_FREE_BYTES)
            filling = asyncio.create_task(disk.keep_full())
        else:
            ctx.log(f"the disk of {name} is full (simulated)")
            ctx.cluster.set_disk(name, is_full=True)
    try:
        yield
    finally:
        if disk is not None and filling is not None:
            disk.free()
            if not filling.cancel():
                filling.result()  # raises the error that ended it
        for name in names:
            ctx.cluster.set_disk(name)
        ctx.log(f"{', '.join(names)} {'have' if len(names) > 1 else 'has'} free space again")


@nemesis(MAJORITY_SERVES + " A full node rejects writes but serves reads, and resumes once space is freed.", "disk")
async def disk_full(ctx: FaultContext) -> None:
    """Reduce one node's free disk space to below its reserve."""
    victim = ctx.cluster.tmpfs_node or ctx.victim()
    keys = await probes.prepare(ctx.cluster, [victim] if ctx.is_alone else [])
    with _full(ctx, [victim]):
        await ctx.wait(0.3)
        await probes.read(ctx.cluster, keys, ctx.record_probe)
        await ctx.wait(0.3)
    await probes.write(ctx.cluster, keys, ctx.record_probe)


@nemesis(NOTHING_LOST + " Writes are rejected as not applied until space is freed; reads still work.", "disk")
async def disks_full(ctx: FaultContext) -> None:
    """Reduce every node's free disk space to below its reserve."""
    names = ctx.cluster.names
    keys = await probes.prepare(ctx.cluster, names if ctx.is_alone else [])
    with _full(ctx, names):
        await ctx.wait(0.3)
        await probes.read(ctx.cluster, keys, ctx.record_probe)
        await probes.expect_rejected(ctx.cluster, keys, ctx.record_probe)
        await ctx.wait(0.1)
    await probes.write(ctx.cluster, keys, ctx.record_probe)


@nemesis(
    MAJORITY_SERVES + " A node that cannot write stops, and later recovers from its synced data.", "disk", "process"
)
async def disk_no_room(ctx: FaultContext) -> None:
    """Fill one node's disk completely; if no tmpfs is available, make an fsync fail instead."""
    disk, victim = ctx.cluster.small_disk, ctx.cluster.tmpfs_node
    if disk is None or not victim:
        await failing_sync(ctx)
        return
    ctx.cluster.expect_exit(victim, "No space left on device")
    ctx.log(f"the disk of {victim} is completely full")
    disk.fill(0)
    try:
        await ctx.wait(0.5)
    finally:
        disk.free()
        ctx.log(f"{victim} has free space again")
        if await ctx.cluster.status(victim) != "serving":
            await ctx.cluster.restart(victim)


@nemesis("Only that node's latency is affected: a quorum does not wait for its disk.", "disk")
async def slow_sync(ctx: FaultContext) -> None:
    """Delay every fsync of one node by up to a second."""
    victim, delay_s = ctx.victim(), ctx.rng.choice([0.05, 0.3, 1.0])
    ctx.log(f"every fsync on {victim} is delayed by {delay_s:g} s")
    ctx.cluster.set_disk(victim, sync_delay_s=delay_s)
    try:
        await ctx.wait(0.8)
    finally:
        ctx.cluster.set_disk(victim)
        ctx.log(f"fsync on {victim} is back to normal")


@nemesis(MAJORITY_SERVES + " The node stops immediately: a failed fsync is never retried.", "disk", "process")
async def failing_sync(ctx: FaultContext) -> None:
    """Make one fsync of one node fail, with the written rows either lost or silently kept."""
    victim, failure = ctx.victim(), ctx.rng.choice(["lost", "kept"])
    ctx.cluster.expect_exit(victim, "Input/output error")
    ctx.log(f"the next fsync on {victim} fails, and its rows are {failure}")
    ctx.cluster.set_disk(victim, sync_failure=failure)
    try:
        await ctx.wait(0.5)
    finally:
        ctx.cluster.set_disk(victim)
        ctx.log(f"{victim} is restarted")
        await ctx.cluster.restart(victim)


@nemesis(NOTHING_LOST + " Recovery truncates the unacknowledged record.", "disk", "process")
async def torn_tail(ctx: FaultContext) -> None:
    """Kill a node and leave a partial record at the end of its WAL."""
    victim = ctx.victim()
    await ctx.cluster.control("kill", victim)
    ctx.log(f"SIGKILL to {victim}: {disks.tear_tail(ctx.cluster.rows(victim), ctx.rng)}")
    await ctx.wait(0.3)
    await ctx.cluster.restart(victim)


@nemesis(
    "Corrupt data is never served or replicated: the node stops or refuses to start, and names the file.",
    "disk",
    "process",
)
async def bit_flip(ctx: FaultContext) -> None:
    """Flip one bit in one node's data files, and restore it afterwards."""
    victim = ctx.victim()
    ctx.cluster.expect_exit(victim, _REFUSAL)
    await ctx.cluster.control("kill", victim)
    flip = disks.Flip.draw(ctx.cluster.rows(victim), ctx.rng)
    flip.apply()
    ctx.log(f"{victim}: {flip} is flipped")
    try:
        await ctx.cluster.restart(victim)
        await ctx.wait(0.4)
        noticed = await ctx.cluster.status(victim) != "serving"
        ctx.log(f"{victim} {'stopped on reading the corrupt data' if noticed else 'is still serving'}")
    except LocalError as refusal:
        if _REFUSAL not in str(refusal):
            raise
        ctx.log(f"{victim} refuses to start: {_damage(str(refusal), ctx.cluster.rows(victim))}")
        await ctx.wait(0.3)
    finally:
        await ctx.cluster.control("kill", victim)
        flip.apply()
        await ctx.cluster.restart(victim)
        ctx.log(f"{victim}: the bit is restored")


def _damage(message: str, rows: Path) -> str:
    """Extract the description of the corruption from a node's error output, without the remedy."""
    line = next((line for line in message.splitlines() if _REFUSAL in line), message)
    return line.partition("; this node")[0].rpartition("kvnode: ")[2].replace(str(rows), "rows")
