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
from scripts.harness.chaos.cluster import Lost
from scripts.harness.chaos.membership import Change
from scripts.harness.chaos.nemeses.base import NOBODY_NOTICES, NOTHING_LOST, Attack, nemesis

_ENDS: Final = "exited with code 0"
"""The supervisor's log message for a node that has left the cluster."""


@contextmanager
def _moving(attack: Attack, *names: str) -> Iterator[None]:
    """Mark the nodes as joining or leaving for the duration of the block."""
    attack.cluster.moving |= set(names)
    try:
        yield
    finally:
        attack.cluster.moving -= set(names)


async def _newcomer(attack: Attack, like: str = "") -> tuple[str, str]:
    """Start a new node that waits for admission, and return its name and id."""
    name = membership.free_name(attack.cluster.names)
    await attack.cluster.start(name, like)
    return name, await membership.arrived(attack.cluster, name)


async def _change(attack: Attack, wanted: Change, words: str, *, is_main: bool = True) -> None:
    attack.say(words)
    took_s = await membership.change(attack.cluster, wanted, attack.begun.set if is_main else lambda: None)
    attack.say(f"the ring has {', '.join(attack.cluster.names)} after {took_s:.1f} s")


async def _join(attack: Attack, *, is_main: bool = True) -> None:
    name, node_id = await _newcomer(attack)
    with _moving(attack, name):
        await _change(attack, Change("join", name, comes=node_id), f"{name} joins", is_main=is_main)


async def _leave(attack: Attack, *, is_main: bool = True) -> None:
    victim = attack.victim()
    attack.cluster.excuse(victim, _ENDS)
    with _moving(attack, victim):
        await _change(attack, Change("leave", victim), f"{victim} leaves", is_main=is_main)


@nemesis(NOBODY_NOTICES, "ring")
async def join(attack: Attack) -> None:
    """Add a node; if the cluster already has an extra node, remove one first."""
    if len(attack.cluster.names) > len(attack.cluster.config.nodes):
        await _leave(attack, is_main=False)
    await _join(attack)


@nemesis(NOBODY_NOTICES, "ring")
async def leave(attack: Attack) -> None:
    """Remove a node; if the cluster is at its initial size, add one first."""
    if len(attack.cluster.names) <= len(attack.cluster.config.nodes):
        await _join(attack, is_main=False)
    await _leave(attack)


async def _replace(attack: Attack, victim: str) -> None:
    cluster = attack.cluster
    is_everywhere = len(cluster.names) <= cluster.replicas
    since_ns = await attack.spread()
    attack.say(f"SIGKILL to {victim}, and its disk is lost")
    with _moving(attack, victim):
        await cluster.control("kill", victim)
        cluster.lost.append(Lost(victim if is_everywhere else "", since_ns, time.monotonic_ns()))
        await cluster.start(victim)
        node_id = await membership.arrived(cluster, victim)
        await _change(
            attack, Change("replace", victim, comes=node_id), f"{victim} is replaced by a node with an empty disk"
        )


async def _move(attack: Attack, victim: str) -> None:
    name, node_id = await _newcomer(attack, victim)
    attack.cluster.excuse(victim, _ENDS)
    with _moving(attack, name, victim):
        await _change(attack, Change("replace", victim, name, node_id), f"{name} replaces {victim}")


@nemesis(NOBODY_NOTICES + " Only eventual writes with no other copy are lost with the disk.", "ring", "process")
async def replace(attack: Attack) -> None:
    """Kill a node, delete its data directory, and replace it with a new node."""
    await _replace(attack, attack.victim())


@nemesis(NOBODY_NOTICES, "ring")
async def move(attack: Attack) -> None:
    """Replace a running node with a new node."""
    await _move(attack, attack.victim())


@nemesis(NOBODY_NOTICES + " Only eventual writes with no other copy are lost with the disk.", "ring", "process",
         is_long=True)  # fmt: skip
async def replace_all(attack: Attack) -> None:
    """Delete the data of every node and replace it, one node at a time."""
    for victim in attack.victims(len(attack.cluster.names)):
        await _replace(attack, victim)


@nemesis(NOBODY_NOTICES, "ring", is_long=True)
async def move_all(attack: Attack) -> None:
    """Move the whole cluster by replacing every running node with a new node, one at a time."""
    for victim in attack.victims(len(attack.cluster.names)):
        await _move(attack, victim)


@nemesis(NOTHING_LOST + " The ring returns to its previous state.", "ring")
async def abort(attack: Attack) -> None:
    """Start a join or a replacement and abort it partway through."""
    cluster = attack.cluster
    before, victim = set(cluster.names), attack.rng.choice(["", attack.victim()])
    name, node_id = await _newcomer(attack, victim)
    if victim:
        cluster.excuse(victim, _ENDS)  # the abort may come too late
    wanted = Change("replace", victim, name, node_id) if victim else Change("join", name, comes=node_id)
    with _moving(attack, name, *filter(None, [victim])):
        attack.say(f"{name} {f'replaces {victim}' if victim else 'joins'}")
        while refusal := await membership.ask(cluster, wanted):
            attack.say(f"rejected: {refusal}")
            await attack.wait(0.1)
        attack.begun.set()
        await attack.wait(0.1 * attack.rng.random())
        await membership.give_up(cluster)
        if set(cluster.names) == before:
            attack.say("the change is aborted")
            await cluster.control("kill", name)
        else:
            attack.say(f"the change completed before the abort: the ring has {', '.join(cluster.names)}")
