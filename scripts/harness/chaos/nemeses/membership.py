"""The nemeses that change the set of nodes: one joins, leaves, is replaced or moves, while clients go on.

Decides and leaves to others what `nemeses` does; how a change is asked for is `rings`.  Others that run with one of
these begin once the ring is joint, and may hurt who comes or goes as well.  A change is over when the ring is not joint
any more and everybody has let go, however long that takes: so a window may be longer than others.

A cluster has as many nodes as at the start, or one more.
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
"""What the supervisor says of a node that has left."""


@contextmanager
def _moving(attack: Attack, *names: str) -> Iterator[None]:
    """Let these nodes come or go."""
    attack.cluster.moving |= set(names)
    try:
        yield
    finally:
        attack.cluster.moving -= set(names)


async def _newcomer(attack: Attack, like: str = "") -> tuple[str, str]:
    """Start a node that waits to be let in; return its name and id."""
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
    """Let a node join; where there is one more than at the start already, one leaves before."""
    if len(attack.cluster.names) > len(attack.cluster.config.nodes):
        await _leave(attack, is_main=False)
    await _join(attack)


@nemesis(NOBODY_NOTICES, "ring")
async def leave(attack: Attack) -> None:
    """Let a node leave; where there are only as many as at the start, one joins before."""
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
        await _change(attack, Change("replace", victim, comes=node_id), f"{victim} is replaced by one with a new disk")


async def _move(attack: Attack, victim: str) -> None:
    name, node_id = await _newcomer(attack, victim)
    attack.cluster.excuse(victim, _ENDS)
    with _moving(attack, name, victim):
        await _change(attack, Change("replace", victim, name, node_id), f"{name} takes the place of {victim}")


@nemesis(NOBODY_NOTICES + " Only eventual writes that no other disk had are lost with a disk.", "ring", "process")
async def replace(attack: Attack) -> None:
    """Kill a node, delete its directory, and let a new one take its place."""
    await _replace(attack, attack.victim())


@nemesis(NOBODY_NOTICES, "ring")
async def move(attack: Attack) -> None:
    """Let a newcomer take the place of a node that is up."""
    await _move(attack, attack.victim())


@nemesis(NOBODY_NOTICES + " Only eventual writes that no other disk had are lost with a disk.", "ring", "process",
         is_long=True)  # fmt: skip
async def replace_all(attack: Attack) -> None:
    """Let every node lose its disk and be replaced, one after the other."""
    for victim in attack.victims(len(attack.cluster.names)):
        await _replace(attack, victim)


@nemesis(NOBODY_NOTICES, "ring", is_long=True)
async def move_all(attack: Attack) -> None:
    """Move the whole cluster: every node gives its place to a newcomer, one after the other."""
    for victim in attack.victims(len(attack.cluster.names)):
        await _move(attack, victim)


@nemesis(NOTHING_LOST + " The ring is as it was before.", "ring")
async def abort(attack: Attack) -> None:
    """Let a newcomer join, or take a node's place, and give that up on the way."""
    cluster = attack.cluster
    before, victim = set(cluster.names), attack.rng.choice(["", attack.victim()])
    name, node_id = await _newcomer(attack, victim)
    if victim:
        cluster.excuse(victim, _ENDS)  # it may be too late to give it up
    wanted = Change("replace", victim, name, node_id) if victim else Change("join", name, comes=node_id)
    with _moving(attack, name, *filter(None, [victim])):
        attack.say(f"{name} {f'takes the place of {victim}' if victim else 'joins'}")
        while refusal := await membership.ask(cluster, wanted):
            attack.say(f"refused: {refusal}")
            await attack.wait(0.1)
        attack.begun.set()
        await attack.wait(0.1 * attack.rng.random())
        await membership.give_up(cluster)
        if set(cluster.names) == before:
            attack.say("that is given up")
            await cluster.control("kill", name)
        else:
            attack.say(f"it was over before: the ring has {', '.join(cluster.names)}")
