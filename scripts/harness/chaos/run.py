"""Run one chaos test: start the clients, run each fault window, wait for convergence, and read all keys."""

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
AT_REST: Final = "at the end"


@dataclass
class Window:
    """A period in which one or more nemeses ran, with the events that they logged."""

    nemeses: tuple[Nemesis, ...]
    begin_ns: int
    end_ns: int = 0
    """The time at which all faults of the window had been removed."""
    events: list[tuple[int, str]] = field(default_factory=list)
    healed: Healed | None = None
    """Whether the retired keys converged before the next window."""
    repairs: Counts = field(default_factory=Counts)
    """Repair activity during the window and the recovery period after it."""
    slowness: float = 1.0
    """The factor by which CPU contention slowed the machine, relative to an idle machine."""

    @property
    def name(self) -> str:
        """The names of the window's nemeses, joined with " + "."""
        return " + ".join(nemesis.name for nemesis in self.nemeses)


@dataclass
class Course:
    """Everything recorded during a chaos run, as input for the checkers and the report."""

    plan: Plan
    nodes: int
    disk: str
    """How full disks were produced: with a real tmpfs or by simulation."""
    heal_s: float = field(default=HEAL_S, kw_only=True)
    """Time within which replicas must converge or make progress."""
    begin_ns: int = 0
    hold_ns: int = 0
    """The time at which the clients were paused, after the last fault, to wait for convergence."""
    rest_ns: int = 0
    """The time at which the clients resumed."""
    end_ns: int = 0
    windows: list[Window] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)
    added: dict[str, Added] = field(default_factory=dict)
    """The operations on each CRDT key."""
    transactions: int = 0
    """Number of multi-key transactions."""
    disorder: str = ""
    """Why the multi-key transactions are not serializable, or "" if they are."""
    deaths: list[Death] = field(default_factory=list)
    unread: list[Unread] = field(default_factory=list)
    healed: dict[str, Healed] = field(default_factory=dict)
    """The convergence results for all keys, by checkpoint name. The clients are paused during each check."""
    repairs: Counts = field(default_factory=Counts)
    """Total repair activity over the run."""
    probes: list[Probe] = field(default_factory=list)
    """The results of probing nodes with full disks."""
    alone: set[int] = field(default_factory=set)
    """History indexes of the eventual writes that waited for only one replica."""
    lost: list[Lost] = field(default_factory=list)
    complaints: list[Complaint] = field(default_factory=list)
    unsettled: list[str] | None = None
    """The reasons why a membership change was incomplete at the end, or None if the run had no membership changes."""
    troubles: list[str] = field(default_factory=list)
    """Messages about nodes that did not recover and nemeses that failed."""

    @property
    def has_changes(self) -> bool:
        """Whether the run included a membership change."""
        return any("ring" in nemesis.means for window in self.windows for nemesis in window.nemeses)

    @property
    def healing(self) -> list[tuple[str, Healed, Counts]]:
        """Rows of (name, convergence result, repair counters) for each fault window and each checkpoint."""
        found = [(window.name, window.healed, window.repairs) for window in self.windows if window.healed is not None]
        return found + [(moment, healed, self.repairs) for moment, healed in self.healed.items()]


async def run(cluster: Cluster, course: Course, recorder: Recorder, clients: int, say: Say) -> None:
    """Execute the plan in `run_log` against the cluster, and record the results in `run_log`."""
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
        say("all faults removed; running without faults")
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
    """Wait `seconds` without faults, and record how quickly the replicas of the retired `keys` converge.

    Returns the keys that did not converge. The clients use other keys meanwhile, so these get no read repair.
    """
    began_s = time.monotonic()
    window.healed = await until_agreed(kv, keys, seconds)
    await asyncio.sleep(max(0.0, began_s + seconds - time.monotonic()))
    return [state.key for state in window.healed.differing]


async def _come_to_agree(cluster: Cluster, course: Course, load: Load, moment: str, say: Say) -> None:
    """Pause the clients, wait until the replicas of every key have converged, and record the result."""
    await load.hold()
    names = [*load.keys.names, *load.ledger.keys]
    say(f"{moment}: clients paused; the replicas of {len(names)} keys must converge within {course.heal_s:g} s")
    async with await kvclient.connect(cluster.addresses) as kv:
        healed = await until_agreed(kv, names, course.heal_s, cluster.hosts)
    course.healed[moment] = healed
    say("  did not converge" if healed.after_s is None else f"  converged after {healed.after_s:.1f} s")


async def _spread(load: Load, within_s: float) -> int:
    """Return a recent monotonic time (ns) such that all writes acknowledged before it are confirmed on all replicas.

    Replication has no time bound: after a connection drops, a write waits for the reconnect and for hint delivery.
    Raises LocalError if a key does not converge within `within_s`.
    """

    async def see_used(kv: Kv) -> int:
        since_ns = time.monotonic_ns()
        if states := (await until_agreed(kv, load.keys.take_used(), within_s)).differing:
            raise LocalError(f"the replicas of {states[0].key} did not converge within {within_s:g} s: {states[0]}")
        return since_ns

    async with await kvclient.connect(load.cluster.addresses) as kv:
        await see_used(kv)  # all keys used so far, which is slow
        return await see_used(kv)  # the few keys used during the first pass


async def _window(load: Load, course: Course, nemeses: tuple[Nemesis, ...], rng: random.Random, say: Say) -> Window:
    """Run the nemeses concurrently, then remove any remaining faults."""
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
            note(f"{nemesis.name} failed: {outcome}")
            course.troubles.append(f"{window.name}: {nemesis.name} failed: {outcome!r}")
    try:
        await cluster.restore()
    except Exception as error:
        note(f"could not remove all faults: {error}")
        course.troubles.append(f"{window.name}: could not remove all faults: {error}")
    window.end_ns, window.slowness = time.monotonic_ns(), cpu().slowness(before)
    return window
