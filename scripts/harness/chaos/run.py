"""One run of chaos: a cluster, its clients, one window of nemeses after the other, rest, healing, and the last reads.

Decides: the order of these, and what counts as a nemesis that failed by itself.  Leaves to others: the plan, the
nemeses, the clients, and the verdict.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import kvclient
from kvclient import Kv
from kvnode.admin import probe
from scripts.harness.chaos import membership
from scripts.harness.chaos.cluster import Cluster, Death, LocalError, Lost
from scripts.harness.chaos.convergence import HEAL_S, Healed, until_agreed
from scripts.harness.chaos.cpu_pressure import cpu
from scripts.harness.chaos.crdt_check import Added
from scripts.harness.chaos.nemeses.base import Attack, Nemesis
from scripts.harness.chaos.probes import Probe
from scripts.harness.chaos.repair_stats import Counts, Tally
from scripts.harness.chaos.schedule import Plan
from scripts.harness.chaos.workload import Complaint, Load, Unread
from scripts.harness.checkers.history import Recorder
from scripts.harness.checkers.operation import Operation

Say = Callable[[str], None]
AFTER_FAULTS: Final = "after the last fault"
AT_REST: Final = "at rest"


@dataclass
class Window:
    """A time in which nemeses ran, and what they said that they did."""

    nemeses: tuple[Nemesis, ...]
    begin_ns: int
    end_ns: int = 0
    """When everything was as it should be again."""
    events: list[tuple[int, str]] = field(default_factory=list)
    healed: Healed | None = None
    """What became, before the next window, of the keys that nobody used any more."""
    repairs: Counts = field(default_factory=Counts)
    """What healed replicas meanwhile."""
    slowness: float = 1.0
    """How many times slower than an idle machine this one was."""

    @property
    def name(self) -> str:
        """The nemeses by name."""
        return " + ".join(nemesis.name for nemesis in self.nemeses)


@dataclass
class Course:
    """What happened in a run."""

    plan: Plan
    nodes: int
    disk: str
    """Where the full disk comes from."""
    heal_s: float = field(default=HEAL_S, kw_only=True)
    """Within which replicas must come to agree."""
    begin_ns: int = 0
    hold_ns: int = 0
    """When, after the last fault, all clients were told to wait until replicas agree."""
    rest_ns: int = 0
    """When they went on."""
    end_ns: int = 0
    windows: list[Window] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)
    added: dict[str, Added] = field(default_factory=dict)
    """What was done to values that merge, by key."""
    transactions: int = 0
    """How many were made over several keys."""
    disorder: str = ""
    """Why what they were told has no order."""
    deaths: list[Death] = field(default_factory=list)
    unread: list[Unread] = field(default_factory=list)
    healed: dict[str, Healed] = field(default_factory=dict)
    """What became of all keys, by the moment, while no client did anything."""
    repairs: Counts = field(default_factory=Counts)
    """What healed replicas, from the beginning until then."""
    probes: list[Probe] = field(default_factory=list)
    """What nodes with full disks answered."""
    alone: set[int] = field(default_factory=set)
    """The eventual writes that waited for one disk only, by index."""
    lost: list[Lost] = field(default_factory=list)
    complaints: list[Complaint] = field(default_factory=list)
    unsettled: list[str] | None = None
    """Why a change of the ring was not over in the end; None: nothing was changed."""
    troubles: list[str] = field(default_factory=list)
    """Nodes that did not come back, and nemeses that could not do their work."""

    @property
    def has_changes(self) -> bool:
        """Whether nodes came or went."""
        return any("ring" in nemesis.means for window in self.windows for nemesis in window.nemeses)

    @property
    def healing(self) -> list[tuple[str, Healed, Counts]]:
        """What became of replicas that nobody read, and what had healed them, by window and moment."""
        found = [(window.name, window.healed, window.repairs) for window in self.windows if window.healed is not None]
        return found + [(moment, healed, self.repairs) for moment, healed in self.healed.items()]


async def run(cluster: Cluster, course: Course, recorder: Recorder, clients: int, say: Say) -> None:
    """Run the plan of `course`, and enter into it what happened."""
    rng = random.Random(course.plan.seed)
    load = Load(cluster, recorder, random.Random(rng.getrandbits(64)))
    tally = Tally(lambda: cluster.hosts)
    course.begin_ns = time.monotonic_ns()
    async with asyncio.TaskGroup() as group, await kvclient.connect(cluster.addresses) as kv:
        group.create_task(load.run(clients))
        group.create_task(tally.run(load.stop))
        await asyncio.sleep(course.plan.calm_s)
        quiet: list[str] = []
        for number, nemeses in enumerate(course.plan.windows, 1):
            before = tally.counts
            window = await _window(load, course, nemeses, random.Random(rng.getrandbits(64)), say)
            left_s = course.plan.window_s - (window.end_ns - window.begin_ns) / 1e9
            if number < len(course.plan.windows):
                quiet = await _mend(kv, window, quiet + load.keys.take_quiet(), course.plan.mend_s + max(0.0, left_s))
            else:
                course.hold_ns = time.monotonic_ns()
                await _come_to_agree(cluster, course, load, AFTER_FAULTS, say)
            window.repairs = tally.counts.since(before)
            cluster.end_excuses()
        course.rest_ns = time.monotonic_ns()
        say("everything is mended; the cluster comes to rest")
        load.go.set()
        await asyncio.sleep(course.plan.quiesce_s)
        load.stop.set()
    course.end_ns = time.monotonic_ns()
    await _come_to_agree(cluster, course, load, AT_REST, say)
    tally.look(await probe.statuses(cluster.hosts))
    course.repairs = tally.counts
    say(f"reading all {len(load.keys.names)} keys from every node")
    await load.read_quietly()
    await load.read_finally()
    course.operations = recorder.operations
    course.added = load.keys.added
    course.unread = load.unread
    course.disorder, course.transactions = load.disorder, len(load.ledger.transactions) + len(load.ledger.balances)
    course.deaths = cluster.deaths()
    course.alone, course.lost, course.complaints = load.alone, cluster.lost, load.complaints
    course.complaints += [
        Complaint(round(at_s * 1e9), f"a transaction: {words}", needs_majority_only=False)
        for at_s, words in load.ledger.failures
    ]
    if course.has_changes:
        course.unsettled = membership.unsettled(await membership.look(cluster))


async def _mend(kv: Kv, window: Window, keys: list[str], seconds: float) -> list[str]:
    """Let nothing be wrong for some time, and see how soon the replicas of some unused keys agree; return the others.

    Clients go on with other keys meanwhile, so nobody reads these.
    """
    began_s = time.monotonic()
    window.healed = await until_agreed(kv, keys, seconds)
    await asyncio.sleep(max(0.0, began_s + seconds - time.monotonic()))
    return [state.key for state in window.healed.differing]


async def _come_to_agree(cluster: Cluster, course: Course, load: Load, moment: str, say: Say) -> None:
    """Wait until all replicas of every key hold the same; nobody reads meanwhile, and nobody writes."""
    await load.hold()
    names = [*load.keys.names, *load.ledger.keys]
    say(f"{moment}: nobody asks; the replicas of {len(names)} keys must come to agree within {course.heal_s:g} s")
    async with await kvclient.connect(cluster.addresses) as kv:
        healed = await until_agreed(kv, names, course.heal_s, cluster.hosts)
    course.healed[moment] = healed
    say("  they do not" if healed.after_s is None else f"  they do after {healed.after_s:.1f} s")


async def _spread(load: Load, within_s: float) -> int:
    """Return a moment, just now, such that all replicas were seen to have what was acknowledged before it.

    No time is promised in which a write spreads: after a link has ended it waits for the next one, and for its hint to
    be paid.  Raises LocalError.
    """

    async def see_used(kv: Kv) -> int:
        since_ns = time.monotonic_ns()
        if states := (await until_agreed(kv, load.keys.take_used(), within_s)).differing:
            raise LocalError(f"the replicas of {states[0].key} did not agree once in {within_s:g} s: {states[0]}")
        return since_ns

    async with await kvclient.connect(load.cluster.addresses) as kv:
        await see_used(kv)  # the many keys of the past, which takes a while
        return await see_used(kv)  # the few that were used meanwhile


async def _window(load: Load, course: Course, nemeses: tuple[Nemesis, ...], rng: random.Random, say: Say) -> Window:
    """Let nemeses run together, then mend whatever is still broken."""
    cluster, spread = load.cluster, partial(_spread, load, course.heal_s)
    window, before = Window(nemeses, time.monotonic_ns()), cpu()
    course.windows.append(window)
    say(f"{window.name}")

    def note(words: str) -> None:
        window.events.append((time.monotonic_ns(), words))
        say(f"  {words}")

    begun = asyncio.Event()
    if not any("ring" in nemesis.means for nemesis in nemeses):
        begun.set()

    async def run_one(nemesis: Nemesis, own: random.Random) -> None:
        attack = Attack(
            cluster, own, course.plan.window_s, note, course.probes.append, spread, len(nemeses) == 1, begun
        )
        if "ring" not in nemesis.means:
            await begun.wait()
        try:
            await nemesis.run(attack)
        finally:
            begun.set()

    attacks = [run_one(nemesis, random.Random(rng.getrandbits(64))) for nemesis in nemeses]
    for nemesis, outcome in zip(nemeses, await asyncio.gather(*attacks, return_exceptions=True), strict=True):
        if isinstance(outcome, BaseException):
            note(f"{nemesis.name} could not go on: {outcome}")
            course.troubles.append(f"{window.name}: {nemesis.name} could not go on: {outcome!r}")
    try:
        await cluster.restore()
    except Exception as error:
        note(f"not everything could be mended: {error}")
        course.troubles.append(f"{window.name}: not everything could be mended: {error}")
    window.end_ns, window.slowness = time.monotonic_ns(), cpu().slowness(before)
    return window
