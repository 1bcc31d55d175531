"""Process, network and clock nemeses, each with the guarantee that must hold during it.

Each nemesis removes its own faults before it returns. Two nemeses that use the same resource would undo each other's
faults, so only nemeses with disjoint resources run in pairs.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvnode.faults.partition import links_to_cut
from scripts.harness.chaos.cluster import GC_GRACE_S
from scripts.harness.chaos.nemeses.base import CLOCK_FREE, MAJORITY_SERVES, NOTHING_LOST, FaultContext, nemesis

PURGE_S: Final = 10
"""Allowance for a purge to run after `GC_GRACE_S` has passed."""

# -- processes


async def _kill(ctx: FaultContext, victims: list[str]) -> None:
    ctx.log(f"SIGKILL to {', '.join(victims)}")
    await ctx.cluster.control("kill", *victims)
    await ctx.wait(0.5)
    ctx.log(f"{', '.join(victims)} restarted")
    await ctx.cluster.restart(*victims)


@nemesis(MAJORITY_SERVES, "process")
async def kill_one(ctx: FaultContext) -> None:
    """Kill a node with SIGKILL and restart it."""
    await _kill(ctx, ctx.victims(1))


@nemesis(NOTHING_LOST + " Without a majority, strong operations are rejected.", "process")
async def kill_majority(ctx: FaultContext) -> None:
    """Kill a majority of the nodes at once."""
    await _kill(ctx, ctx.victims(ctx.cluster.majority))


@nemesis(NOTHING_LOST, "process")
async def kill_all(ctx: FaultContext) -> None:
    """Kill every node at once."""
    await _kill(ctx, ctx.victims(len(ctx.cluster.names)))


@nemesis(MAJORITY_SERVES + " Late messages from the paused node are harmless, because there are no leases.", "process")
async def pause(ctx: FaultContext) -> None:
    """Suspend a node with SIGSTOP and resume it later."""
    victim = ctx.victim()
    ctx.log(f"SIGSTOP to {victim}")
    await ctx.cluster.control("pause", victim)
    try:
        await ctx.wait(0.6)
    finally:
        await ctx.cluster.control("resume", victim)
        ctx.log(f"{victim} resumed")


@nemesis(MAJORITY_SERVES + " Deleted keys stay deleted, because purging waits for the node.", "process", is_long=True)
async def absence(ctx: FaultContext) -> None:
    """Kill a node and restart it after its hints have expired and tombstones are old enough to purge."""
    victim = ctx.victim()
    ctx.log(f"SIGKILL to {victim}, which stays down for {GC_GRACE_S + PURGE_S} s")
    await ctx.cluster.control("kill", victim)
    await asyncio.sleep(GC_GRACE_S + PURGE_S)
    await ctx.cluster.restart(victim)
    ctx.log(f"{victim} is back")


async def _drain(ctx: FaultContext, victims: list[str]) -> None:
    for name in victims:
        ctx.log(f"{name} is drained and restarted")
        await ctx.cluster.restart(name)
        await ctx.wait(0.1)


@nemesis(MAJORITY_SERVES + " Draining leaves no outcome unknown.", "process")
async def restart(ctx: FaultContext) -> None:
    """Drain a node with SIGTERM and restart it."""
    await _drain(ctx, ctx.victims(1))


@nemesis(MAJORITY_SERVES + " Draining leaves no outcome unknown.", "process")
async def rolling_restart(ctx: FaultContext) -> None:
    """Drain and restart every node, one at a time."""
    await _drain(ctx, ctx.victims(len(ctx.cluster.names)))


# -- network partitions


async def _cut(ctx: FaultContext, pairs: set[tuple[str, str]], message: str, part: float = 0.75) -> None:
    ctx.log(message)
    await ctx.cluster.cut(pairs)
    try:
        await ctx.wait(part)
    finally:
        await ctx.cluster.cut(())
        ctx.log("the partition is healed")


@nemesis(MAJORITY_SERVES + " The minority fails fast and serves no stale strong read.", "cut")
async def partition(ctx: FaultContext) -> None:
    """Partition the network into a majority and a minority."""
    side = set(ctx.victims(ctx.cluster.majority))
    rest = set(ctx.cluster.names) - side
    await _cut(ctx, links_to_cut([side, rest]), f"partition: {', '.join(sorted(side))} | {', '.join(sorted(rest))}")


@nemesis("Any coordinator that reaches a quorum makes progress; no stable leader is needed.", "cut")
async def bridge(ctx: FaultContext) -> None:
    """Partition the network into two sides that can reach only one shared node."""
    names = ctx.victims(len(ctx.cluster.names))
    middle = len(names) // 2
    sides = [set(names[: middle + 1]), set(names[middle:])]
    await _cut(ctx, links_to_cut(sides), f"partition: {names[middle]} bridges the others")


@nemesis("Any coordinator with two-way links to a quorum makes progress; with three nodes there is none.", "cut")
async def ring(ctx: FaultContext) -> None:
    """Connect each node only to its ring neighbours; with three nodes, block one direction of each link."""
    names = ctx.victims(len(ctx.cluster.names))
    count = len(names)
    if count == 3:
        pairs = {(names[i], names[(i + 1) % 3]) for i in range(3)}
        message = "blocked: " + ", ".join(f"{one} > {other}" for one, other in sorted(pairs))
    else:
        pairs = links_to_cut([{names[i], names[(i + 1) % count]} for i in range(count)])
        message = "ring: " + " - ".join(names)
    await _cut(ctx, pairs, message)


@nemesis(MAJORITY_SERVES, "cut")
async def one_way(ctx: FaultContext) -> None:
    """Block all outgoing or all incoming traffic of one node."""
    victim, is_mute = ctx.victim(), ctx.rng.random() < 0.5
    pairs = {pair for pair in ctx.all_links() if pair[0 if is_mute else 1] == victim}
    await _cut(ctx, pairs, f"all traffic {'from' if is_mute else 'to'} {victim} is blocked")


@nemesis("No livelock: reconnects back off, and every operation terminates.", "cut")
async def flapping(ctx: FaultContext) -> None:
    """Repeatedly isolate and reconnect one node."""
    victim = ctx.victim()
    pairs = {pair for pair in ctx.all_links() if victim in pair}
    for _ in range(5):
        await _cut(ctx, pairs, f"{victim} is isolated", 0.08)
        await ctx.wait(0.08)


@nemesis("Every operation terminates: it is rejected, or its unknown outcome is resolved later.", "cut")
async def everyone_alone(ctx: FaultContext) -> None:
    """Cut every link between nodes."""
    await _cut(ctx, ctx.all_links(), "every link is cut", 0.6)


# -- slow and unreliable links


async def _slow(ctx: FaultContext, pairs: set[tuple[str, str]], message: str, *pace: int) -> None:
    ctx.log(message)
    await ctx.cluster.slow(pairs, *pace)
    try:
        await ctx.wait(0.8)
    finally:
        await ctx.cluster.slow((), 0)
        ctx.log("network delays removed")


@nemesis("A slow minority does not slow the cluster: reads are hedged, and quorums do not wait for it.", "pace")
async def slow_node(ctx: FaultContext) -> None:
    """Delay all traffic to and from one node by up to a second."""
    victim = ctx.victim()
    delay_ms = ctx.rng.choice([50, 200, 1000])
    pairs = {pair for pair in ctx.all_links() if victim in pair}
    await _slow(ctx, pairs, f"links of {victim}: {delay_ms} ms added in each direction", delay_ms, delay_ms // 2)


@nemesis("Only latency is affected.", "pace")
async def slow_links(ctx: FaultContext) -> None:
    """Add latency and jitter to every link."""
    await _slow(ctx, ctx.all_links(), "every link: 20 ms added, plus up to 80 ms of jitter", 20, 80)


@nemesis("Only latency is affected: partial frames are buffered, not misparsed.", "pace")
async def drip(ctx: FaultContext) -> None:
    """Limit one node's links to 100 kB/s, delivered in small chunks."""
    victim = ctx.victim()
    pairs = {pair for pair in ctx.all_links() if victim in pair}
    await _slow(ctx, pairs, f"links of {victim}: limited to 100 kB/s", 0, 0, 100_000)


@nemesis("No write applies twice: a retry uses the same operation id or timestamp.", "pace")
async def resets(ctx: FaultContext) -> None:
    """Reset connections between nodes, a few at a time."""
    ctx.log("resetting connections between nodes repeatedly")
    for _ in range(12):
        await ctx.cluster.reset(ctx.rng.sample(sorted(ctx.all_links()), 2))
        await ctx.wait(0.06)


# -- clocks


async def _jumps(ctx: FaultContext, offsets_ms: list[int]) -> None:
    victim = ctx.victim()
    try:
        for _ in range(4):
            offset_ms = ctx.rng.choice(offsets_ms)
            ctx.log(f"the clock of {victim} is off by {offset_ms / 1000:+g} s")
            ctx.cluster.set_clock(victim, offset_ms)
            await ctx.wait(0.2)
    finally:
        ctx.cluster.set_clock(victim)
        ctx.log(f"the clock of {victim} is correct again")


@nemesis(CLOCK_FREE, "clock")
async def clock_jump(ctx: FaultContext) -> None:
    """Make one node's clock jump back by up to five minutes, or ahead within the tolerated offset."""
    await _jumps(ctx, [-300_000, -5_000, -450, -200, 200, 450])


@nemesis(CLOCK_FREE + " Only that node is affected, and only temporarily.", "clock")
async def clock_ahead(ctx: FaultContext) -> None:
    """Make one node's clock jump ahead by up to five minutes, then correct it."""
    await _jumps(ctx, [5_000, 60_000, 300_000])


@nemesis(CLOCK_FREE, "clock")
async def clock_skew(ctx: FaultContext) -> None:
    """Give every clock a different offset within the tolerated skew."""
    for name in ctx.cluster.names:
        ctx.cluster.set_clock(name, ctx.rng.randrange(-200, 200))
    ctx.log("every clock is off by up to 0.2 s")
    await ctx.wait(0.8)
    for name in ctx.cluster.names:
        ctx.cluster.set_clock(name)
    ctx.log("every clock is correct again")


@nemesis(CLOCK_FREE, "clock", "process")
async def clock_back_restart(ctx: FaultContext) -> None:
    """Kill a node and restart it with its clock one minute behind."""
    victim = ctx.victim()
    ctx.log(f"SIGKILL to {victim}, and its clock goes back a minute")
    await ctx.cluster.control("kill", victim)
    ctx.cluster.set_clock(victim, -60_000)
    try:
        await ctx.cluster.restart(victim)
        await ctx.wait(0.5)
    finally:
        ctx.cluster.set_clock(victim)
        ctx.log(f"the clock of {victim} is correct again")
