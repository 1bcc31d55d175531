"""Disk nemeses: full disks, slow or failing fsync, torn writes and bit flips.

Full-disk behaviour is checked by probing individual nodes (`probes`), because the history does not show which replicas
received a write.
"""

from __future__ import annotations

from pathlib import Path

from kvnode.storage.errors import REPLACE_NODE_ADVICE
from scripts.harness.chaos import disks, probes
from scripts.harness.chaos.cluster import LocalError
from scripts.harness.chaos.nemeses.base import MAJORITY_SERVES, NOTHING_LOST, Attack, nemesis


def _fill(attack: Attack, name: str) -> None:
    """Reduce a node's free space to below its reserve. Without a dedicated tmpfs, the full disk is simulated."""
    disk = attack.cluster.small_disk
    if disk is not None and name == attack.cluster.filled:
        attack.say(f"the disk of {name} is filled beyond its reserve")
        disk.fill(attack.cluster.config.limits.disk_reserve_bytes // 2)
    else:
        attack.say(f"the disk of {name} is full (simulated)")
        attack.cluster.set_disk(name, is_full=True)


def _free(attack: Attack, names: list[str]) -> None:
    if attack.cluster.small_disk is not None:
        attack.cluster.small_disk.free()
    for name in names:
        attack.cluster.set_disk(name)
    attack.say(f"{', '.join(names)} {'have' if len(names) > 1 else 'has'} free space again")


@nemesis(MAJORITY_SERVES + " A full node rejects writes but serves reads, and resumes once space is freed.", "disk")
async def disk_full(attack: Attack) -> None:
    """Reduce one node's free disk space to below its reserve."""
    victim = attack.cluster.filled or attack.victim()
    keys = await probes.prepare(attack.cluster, [victim] if attack.is_alone else [])
    _fill(attack, victim)
    try:
        await attack.wait(0.3)
        await probes.read(attack.cluster, keys, attack.show)
        await attack.wait(0.3)
    finally:
        _free(attack, [victim])
    await probes.write(attack.cluster, keys, attack.show)


@nemesis(NOTHING_LOST + " Writes are rejected as not applied until space is freed; reads still work.", "disk")
async def disks_full(attack: Attack) -> None:
    """Reduce every node's free disk space to below its reserve."""
    names = attack.cluster.names
    keys = await probes.prepare(attack.cluster, names if attack.is_alone else [])
    for name in names:
        _fill(attack, name)
    try:
        await attack.wait(0.3)
        await probes.read(attack.cluster, keys, attack.show)
        await probes.be_refused(attack.cluster, keys, attack.show)
        await attack.wait(0.1)
    finally:
        _free(attack, names)
    await probes.write(attack.cluster, keys, attack.show)


@nemesis(
    MAJORITY_SERVES + " A node that cannot write stops, and later recovers from its synced data.", "disk", "process"
)
async def disk_no_room(attack: Attack) -> None:
    """Fill one node's disk completely; if no tmpfs is available, make an fsync fail instead."""
    disk, victim = attack.cluster.small_disk, attack.cluster.filled
    if disk is None or not victim:
        await failing_sync(attack)
        return
    attack.cluster.excuse(victim, "No space left on device")
    attack.say(f"the disk of {victim} is completely full")
    disk.fill(0)
    try:
        await attack.wait(0.5)
    finally:
        disk.free()
        attack.say(f"{victim} has free space again")
        if await attack.cluster.status(victim) != "serving":
            await attack.cluster.restart(victim)


@nemesis("Only that node's latency is affected: a quorum does not wait for its disk.", "disk")
async def slow_sync(attack: Attack) -> None:
    """Delay every fsync of one node by up to a second."""
    victim, delay_s = attack.victim(), attack.rng.choice([0.05, 0.3, 1.0])
    attack.say(f"every fsync on {victim} is delayed by {delay_s:g} s")
    attack.cluster.set_disk(victim, sync_delay_s=delay_s)
    try:
        await attack.wait(0.8)
    finally:
        attack.cluster.set_disk(victim)
        attack.say(f"fsync on {victim} is back to normal")


@nemesis(MAJORITY_SERVES + " The node stops immediately: a failed fsync is never retried.", "disk", "process")
async def failing_sync(attack: Attack) -> None:
    """Make one fsync of one node fail, with the written rows either lost or silently kept."""
    victim, failure = attack.victim(), attack.rng.choice(["lost", "kept"])
    attack.cluster.excuse(victim, "made on purpose")
    attack.say(f"the next fsync on {victim} fails, and its rows are {failure}")
    attack.cluster.set_disk(victim, sync_failure=failure)
    try:
        await attack.wait(0.5)
    finally:
        attack.cluster.set_disk(victim)
        attack.say(f"{victim} is restarted")
        await attack.cluster.restart(victim)


@nemesis(NOTHING_LOST + " Recovery truncates the unacknowledged record.", "disk", "process")
async def torn_tail(attack: Attack) -> None:
    """Kill a node and leave a partial record at the end of its WAL."""
    victim = attack.victim()
    await attack.cluster.control("kill", victim)
    attack.say(f"SIGKILL to {victim}: {disks.tear_tail(attack.cluster.rows(victim), attack.rng)}")
    await attack.wait(0.3)
    await attack.cluster.restart(victim)


@nemesis(
    "Corrupt data is never served or replicated: the node stops or refuses to start, and names the file.",
    "disk",
    "process",
)
async def bit_flip(attack: Attack) -> None:
    """Flip one bit in one node's data files, and restore it afterwards."""
    victim = attack.victim()
    attack.cluster.excuse(victim, REPLACE_NODE_ADVICE)
    await attack.cluster.control("kill", victim)
    flip = disks.Flip.draw(attack.cluster.rows(victim), attack.rng)
    flip.turn()
    attack.say(f"{victim}: {flip} is flipped")
    try:
        await attack.cluster.restart(victim)
        await attack.wait(0.4)
        noticed = await attack.cluster.status(victim) != "serving"
        attack.say(f"{victim} {'stopped on reading the corrupt data' if noticed else 'is still serving'}")
    except LocalError as refusal:
        if REPLACE_NODE_ADVICE not in str(refusal):
            raise
        attack.say(f"{victim} refuses to start: {_damage(str(refusal), attack.cluster.rows(victim))}")
        await attack.wait(0.3)
    finally:
        await attack.cluster.control("kill", victim)
        flip.turn()
        await attack.cluster.restart(victim)
        attack.say(f"{victim}: the bit is restored")


def _damage(words: str, rows: Path) -> str:
    """Extract the description of the corruption from a node's error output, without the remedy."""
    line = next((line for line in words.splitlines() if REPLACE_NODE_ADVICE in line), words)
    return line.partition("; this node")[0].rpartition("kvnode: ")[2].replace(str(rows), "rows")
