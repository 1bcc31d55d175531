"""Membership nemeses: a node joins, leaves, is replaced or is moved under load.

A nemesis paired with one of these starts once the ring is joint, and may also target the joining or leaving node. A
change completes when the ring is no longer joint and the old owners have dropped the moved data, so its window may be
longer than others. The cluster always has its initial number of nodes, or one more.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from scripts.harness.chaos import membership
from scripts.harness.chaos.cluster import LostDisk
from scripts.harness.chaos.membership import Change
from scripts.harness.chaos.nemeses.base import NO_STRONG_FAILURES, NOTHING_LOST, FaultContext, nemesis

_ENDS: Final = "exited with code 0"
"""The supervisor's log message for a node that has left the cluster."""


@contextmanager
def _moving(ctx: FaultContext, *names: str) -> Iterator[None]:
    """Mark the nodes as joining or leaving for the duration of the block."""
    ctx.cluster.moving |= set(names)
    try:
        yield
    finally:
        ctx.cluster.moving -= set(names)


async def _start_joining_node(ctx: FaultContext, like: str = "") -> tuple[str, str]:
    """Start a new node that waits for admission, and return its name and id."""
    name = membership.free_name(ctx.cluster.names)
    await ctx.cluster.start(name, like)
    return name, await membership.wait_for_candidate(ctx.cluster, name)


async def _change(ctx: FaultContext, requested: Change, message: str, *, is_main: bool = True) -> None:
    ctx.log(message)
    took_s = await membership.change(ctx.cluster, requested, ctx.begun.set if is_main else lambda: None)
    ctx.log(f"the ring has {', '.join(ctx.cluster.names)} after {took_s:.1f} s")


async def _join(ctx: FaultContext, *, is_main: bool = True) -> None:
    name, node_id = await _start_joining_node(ctx)
    with _moving(ctx, name):
        await _change(ctx, Change("join", name, new_id=node_id), f"{name} joins", is_main=is_main)


async def _leave(ctx: FaultContext, *, is_main: bool = True) -> None:
    victim = ctx.victim()
    ctx.cluster.expect_exit(victim, _ENDS)
    with _moving(ctx, victim):
        await _change(ctx, Change("leave", victim), f"{victim} leaves", is_main=is_main)


@nemesis(NO_STRONG_FAILURES, "ring")
async def join(ctx: FaultContext) -> None:
    """Add a node; if the cluster already has an extra node, remove one first."""
    if len(ctx.cluster.names) > len(ctx.cluster.config.nodes):
        await _leave(ctx, is_main=False)
    await _join(ctx)


@nemesis(NO_STRONG_FAILURES, "ring")
async def leave(ctx: FaultContext) -> None:
    """Remove a node; if the cluster is at its initial size, add one first."""
    if len(ctx.cluster.names) <= len(ctx.cluster.config.nodes):
        await _join(ctx, is_main=False)
    await _leave(ctx)


async def _replace(ctx: FaultContext, victim: str) -> None:
    cluster = ctx.cluster
    is_everywhere = len(cluster.names) <= cluster.replicas
    since_ns = await ctx.wait_replicated()
    ctx.log(f"SIGKILL to {victim}, and its disk is lost")
    with _moving(ctx, victim):
        await cluster.control("kill", victim)
        cluster.lost.append(LostDisk(victim if is_everywhere else "", since_ns, time.monotonic_ns()))
        await cluster.start(victim)
        node_id = await membership.wait_for_candidate(cluster, victim)
        await _change(
            ctx, Change("replace", victim, new_id=node_id), f"{victim} is replaced by a node with an empty disk"
        )


async def _move(ctx: FaultContext, victim: str) -> None:
    name, node_id = await _start_joining_node(ctx, victim)
    ctx.cluster.expect_exit(victim, _ENDS)
    with _moving(ctx, name, victim):
        await _change(ctx, Change("replace", victim, name, node_id), f"{name} replaces {victim}")


@nemesis(NO_STRONG_FAILURES + " Only eventual writes with no other copy are lost with the disk.", "ring", "process")
async def replace(ctx: FaultContext) -> None:
    """Kill a node, delete its data directory, and replace it with a new node."""
    await _replace(ctx, ctx.victim())


@nemesis(NO_STRONG_FAILURES, "ring")
async def move(ctx: FaultContext) -> None:
    """Replace a running node with a new node."""
    await _move(ctx, ctx.victim())


@nemesis(NO_STRONG_FAILURES + " Only eventual writes with no other copy are lost with the disk.", "ring", "process",
         is_long=True)  # fmt: skip
async def replace_all(ctx: FaultContext) -> None:
    """Delete the data of every node and replace it, one node at a time."""
    for victim in ctx.victims(len(ctx.cluster.names)):
        await _replace(ctx, victim)


@nemesis(NO_STRONG_FAILURES, "ring", is_long=True)
async def move_all(ctx: FaultContext) -> None:
    """Move the whole cluster by replacing every running node with a new node, one at a time."""
    for victim in ctx.victims(len(ctx.cluster.names)):
        await _move(ctx, victim)


@nemesis(NOTHING_LOST + " The ring returns to its previous state.", "ring")
async def abort(ctx: FaultContext) -> None:
    """Start a join or a replacement and abort it partway through."""
    cluster = ctx.cluster
    before, victim = set(cluster.names), ctx.rng.choice(["", ctx.victim()])
    name, node_id = await _start_joining_node(ctx, victim)
    if victim:
        cluster.expect_exit(victim, _ENDS)  # the abort may come too late
    requested = Change("replace", victim, name, node_id) if victim else Change("join", name, new_id=node_id)
    with _moving(ctx, name, *filter(None, [victim])):
        ctx.log(f"{name} {f'replaces {victim}' if victim else 'joins'}")
        while refusal := await membership.request_change(cluster, requested):
            ctx.log(f"rejected: {refusal}")
            await ctx.wait(0.1)
        ctx.begun.set()
        await ctx.wait(0.1 * ctx.rng.random())
        await membership.abort_change(cluster)
        if set(cluster.names) == before:
            ctx.log("the change is aborted")
            await cluster.control("kill", name)
        else:
            ctx.log(f"the change completed before the abort: the ring has {', '.join(cluster.names)}")
