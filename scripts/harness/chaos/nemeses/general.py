"""Process, network and clock nemeses, each with the guarantee that must hold during it (see docs/testing.md).

Each nemesis removes its own faults before it returns. Two nemeses that use the same resource would undo each other's
faults, so only nemeses with disjoint resources run in pairs.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvnode.local.partition import links_to_cut
from scripts.harness.chaos.cluster import GC_GRACE_S
from scripts.harness.chaos.nemeses.base import CLOCK_FREE, MAJORITY_SERVES, NOTHING_LOST, Attack, nemesis

PURGE_S: Final = 10
"""Allowance for a purge to run after `GC_GRACE_S` has passed."""

# -- processes


async def _kill(attack: Attack, victims: list[str]) -> None:
    attack.say(f"SIGKILL to {', '.join(victims)}")
    await attack.cluster.control("kill", *victims)
    await attack.wait(0.5)
    attack.say(f"{', '.join(victims)} restarted")
    await attack.cluster.restart(*victims)


@nemesis(MAJORITY_SERVES, "process")
async def kill_one(attack: Attack) -> None:
    """Kill a node with SIGKILL and restart it."""
    await _kill(attack, attack.victims(1))


@nemesis(NOTHING_LOST + " Without a majority, strong operations are rejected.", "process")
async def kill_majority(attack: Attack) -> None:
    """Kill a majority of the nodes at once."""
    await _kill(attack, attack.victims(attack.cluster.majority))


@nemesis(NOTHING_LOST, "process")
async def kill_all(attack: Attack) -> None:
    """Kill every node at once."""
    await _kill(attack, attack.victims(len(attack.cluster.names)))


@nemesis(MAJORITY_SERVES + " Late messages from the paused node are harmless, because there are no leases.", "process")
async def pause(attack: Attack) -> None:
    """Suspend a node with SIGSTOP and resume it later."""
    victim = attack.victim()
    attack.say(f"SIGSTOP to {victim}")
    await attack.cluster.control("pause", victim)
    try:
        await attack.wait(0.6)
    finally:
        await attack.cluster.control("resume", victim)
        attack.say(f"{victim} resumed")


@nemesis(MAJORITY_SERVES + " Deleted keys stay deleted, because purging waits for the node.", "process", is_long=True)
async def absence(attack: Attack) -> None:
    """Kill a node and restart it after its hints have expired and tombstones are old enough to purge."""
    victim = attack.victim()
    attack.say(f"SIGKILL to {victim}, which stays down for {GC_GRACE_S + PURGE_S} s")
    await attack.cluster.control("kill", victim)
    await asyncio.sleep(GC_GRACE_S + PURGE_S)
    await attack.cluster.restart(victim)
    attack.say(f"{victim} is back")


async def _drain(attack: Attack, victims: list[str]) -> None:
    for name in victims:
        attack.say(f"{name} is drained and restarted")
        await attack.cluster.restart(name)
        await attack.wait(0.1)


@nemesis(MAJORITY_SERVES + " Draining leaves no outcome unknown.", "process")
async def restart(attack: Attack) -> None:
    """Drain a node with SIGTERM and restart it."""
    await _drain(attack, attack.victims(1))


@nemesis(MAJORITY_SERVES + " Draining leaves no outcome unknown.", "process")
async def rolling_restart(attack: Attack) -> None:
    """Drain and restart every node, one at a time."""
    await _drain(attack, attack.victims(len(attack.cluster.names)))


# -- network partitions


async def _cut(attack: Attack, pairs: set[tuple[str, str]], words: str, part: float = 0.75) -> None:
    attack.say(words)
    await attack.cluster.cut(pairs)
    try:
        await attack.wait(part)
    finally:
        await attack.cluster.cut(())
        attack.say("the partition is healed")


@nemesis(MAJORITY_SERVES + " The minority fails fast and serves no stale strong read.", "cut")
async def partition(attack: Attack) -> None:
    """Partition the network into a majority and a minority."""
    side = set(attack.victims(attack.cluster.majority))
    rest = set(attack.cluster.names) - side
    await _cut(attack, links_to_cut([side, rest]), f"partition: {', '.join(sorted(side))} | {', '.join(sorted(rest))}")


@nemesis("Any coordinator that reaches a quorum makes progress; no stable leader is needed.", "cut")
async def bridge(attack: Attack) -> None:
    """Partition the network into two sides that can reach only one shared node."""
    names = attack.victims(len(attack.cluster.names))
    middle = len(names) // 2
    sides = [set(names[: middle + 1]), set(names[middle:])]
    await _cut(attack, links_to_cut(sides), f"partition: {names[middle]} bridges the others")


@nemesis("Any coordinator with two-way links to a quorum makes progress; with three nodes there is none.", "cut")
async def ring(attack: Attack) -> None:
    """Connect each node only to its ring neighbours; with three nodes, block one direction of each link."""
    names = attack.victims(len(attack.cluster.names))
    count = len(names)
    if count == 3:
        pairs = {(names[i], names[(i + 1) % 3]) for i in range(3)}
        words = "blocked: " + ", ".join(f"{one} > {other}" for one, other in sorted(pairs))
    else:
        pairs = links_to_cut([{names[i], names[(i + 1) % count]} for i in range(count)])
        words = "ring: " + " - ".join(names)
    await _cut(attack, pairs, words)


@nemesis(MAJORITY_SERVES, "cut")
async def one_way(attack: Attack) -> None:
    """Block all outgoing or all incoming traffic of one node."""
    victim, is_mute = attack.victim(), attack.rng.random() < 0.5
    pairs = {pair for pair in attack.everyone() if pair[0 if is_mute else 1] == victim}
    await _cut(attack, pairs, f"all traffic {'from' if is_mute else 'to'} {victim} is blocked")


@nemesis("No livelock: reconnects back off, and every operation terminates.", "cut")
async def flapping(attack: Attack) -> None:
    """Repeatedly isolate and reconnect one node."""
    victim = attack.victim()
    pairs = {pair for pair in attack.everyone() if victim in pair}
    for _ in range(5):
        await _cut(attack, pairs, f"{victim} is isolated", 0.08)
        await attack.wait(0.08)


@nemesis("Every operation terminates: it is rejected, or its unknown outcome is resolved later.", "cut")
async def everyone_alone(attack: Attack) -> None:
    """Cut every link between nodes."""
    await _cut(attack, attack.everyone(), "every link is cut", 0.6)


# -- slow and unreliable links


async def _slow(attack: Attack, pairs: set[tuple[str, str]], words: str, *pace: int) -> None:
    attack.say(words)
    await attack.cluster.slow(pairs, *pace)
    try:
        await attack.wait(0.8)
    finally:
        await attack.cluster.slow((), 0)
        attack.say("network delays removed")


@nemesis("A slow minority does not slow the cluster: reads are hedged, and quorums do not wait for it.", "pace")
async def slow_node(attack: Attack) -> None:
    """Delay all traffic to and from one node by up to a second."""
    victim = attack.victim()
    delay_ms = attack.rng.choice([50, 200, 1000])
    pairs = {pair for pair in attack.everyone() if victim in pair}
    await _slow(attack, pairs, f"links of {victim}: {delay_ms} ms added in each direction", delay_ms, delay_ms // 2)


@nemesis("Only latency is affected.", "pace")
async def slow_links(attack: Attack) -> None:
    """Add latency and jitter to every link."""
    await _slow(attack, attack.everyone(), "every link: 20 ms added, plus up to 80 ms of jitter", 20, 80)


@nemesis("Only latency is affected: partial frames are buffered, not misparsed.", "pace")
async def drip(attack: Attack) -> None:
    """Limit one node's links to 100 kB/s, delivered in small chunks."""
    victim = attack.victim()
    pairs = {pair for pair in attack.everyone() if victim in pair}
    await _slow(attack, pairs, f"links of {victim}: limited to 100 kB/s", 0, 0, 100_000)


@nemesis("No write applies twice: a retry uses the same operation id or timestamp.", "pace")
async def resets(attack: Attack) -> None:
    """Reset connections between nodes, a few at a time."""
    attack.say("resetting connections between nodes repeatedly")
    for _ in range(12):
        await attack.cluster.reset(attack.rng.sample(sorted(attack.everyone()), 2))
        await attack.wait(0.06)


# -- clocks


async def _jumps(attack: Attack, offsets_ms: list[int]) -> None:
    victim = attack.victim()
    try:
        for _ in range(4):
            offset_ms = attack.rng.choice(offsets_ms)
            attack.say(f"the clock of {victim} is off by {offset_ms / 1000:+g} s")
            attack.cluster.set_clock(victim, offset_ms)
            await attack.wait(0.2)
    finally:
        attack.cluster.set_clock(victim)
        attack.say(f"the clock of {victim} is correct again")


@nemesis(CLOCK_FREE, "clock")
async def clock_jump(attack: Attack) -> None:
    """Make one node's clock jump back by up to five minutes, or ahead within the tolerated offset."""
    await _jumps(attack, [-300_000, -5_000, -450, -200, 200, 450])


@nemesis(CLOCK_FREE + " Only that node is affected, and only temporarily.", "clock")
async def clock_ahead(attack: Attack) -> None:
    """Make one node's clock jump ahead by up to five minutes, then correct it."""
    await _jumps(attack, [5_000, 60_000, 300_000])


@nemesis(CLOCK_FREE, "clock")
async def clock_skew(attack: Attack) -> None:
    """Give every clock a different offset within the tolerated skew."""
    for name in attack.cluster.names:
        attack.cluster.set_clock(name, attack.rng.randrange(-200, 200))
    attack.say("every clock is off by up to 0.2 s")
    await attack.wait(0.8)
    for name in attack.cluster.names:
        attack.cluster.set_clock(name)
    attack.say("every clock is correct again")


@nemesis(CLOCK_FREE, "clock", "process")
async def clock_back_restart(attack: Attack) -> None:
    """Kill a node and restart it with its clock one minute behind."""
    victim = attack.victim()
    attack.say(f"SIGKILL to {victim}, and its clock goes back a minute")
    await attack.cluster.control("kill", victim)
    attack.cluster.set_clock(victim, -60_000)
    try:
        await attack.cluster.restart(victim)
        await attack.wait(0.5)
    finally:
        attack.cluster.set_clock(victim)
        attack.say(f"the clock of {victim} is correct again")
