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
from kvnode.testing.checker.operation import Operation, Value
from kvnode.tools.admin import probe
from scripts.harness.call_log import CallLog, Failure
from scripts.harness.chaos import membership
from scripts.harness.chaos.cluster import ChaosCluster, LocalError, LostDisk, NodeExit
from scripts.harness.chaos.convergence import CONVERGE_S, Convergence, wait_for_convergence
from scripts.harness.chaos.cpu_pressure import cpu
from scripts.harness.chaos.crdt_check import CrdtHistory
from scripts.harness.chaos.nemeses.base import FaultContext, Nemesis
from scripts.harness.chaos.probes import Probe
from scripts.harness.chaos.repair_stats import RepairCounts, RepairTracker
from scripts.harness.chaos.schedule import Plan
from scripts.harness.chaos.workload import FailedOperation, FailedRead, Load

Log = Callable[[str], None]
AFTER_FAULTS: Final = "after the last fault"
AT_END: Final = "at the end"


@dataclass
class Window:
    """A period in which one or more nemeses ran, with the events that they logged."""

    nemeses: tuple[Nemesis, ...]
    begin_ns: int
    end_ns: int = 0
    """The time at which all faults of the window had been removed."""
    events: list[tuple[int, str]] = field(default_factory=list)
    converged: Convergence | None = None
    """Whether the retired keys converged before the next window."""
    repairs: RepairCounts = field(default_factory=RepairCounts)
    """Repair activity during the window and the recovery period after it."""
    slowdown: float = 1.0
    """The factor by which CPU contention slowed the machine, relative to an idle machine."""
    nodes: int = 0
    """The number of nodes when the window began."""

    @property
    def name(self) -> str:
        """The names of the window's nemeses, joined with " + "."""
        return " + ".join(nemesis.name for nemesis in self.nemeses)


@dataclass
class RunLog:
    """Everything recorded during a chaos run, as input for the checkers and the report."""

    plan: Plan
    nodes: int
    disk: str
    """How full disks were produced: with a real tmpfs or by simulation."""
    converge_s: float = field(default=CONVERGE_S, kw_only=True)
    """Time within which replicas must converge or make progress."""
    begin_ns: int = 0
    hold_ns: int = 0
    """The time at which the clients were paused, after the last fault, to wait for convergence."""
    rest_ns: int = 0
    """The time at which the clients resumed."""
    end_ns: int = 0
    windows: list[Window] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)
    crdt_history: dict[str, CrdtHistory] = field(default_factory=dict)
    """The operations on each CRDT key."""
    replicas: int = 3
    """The N of the default store, whose quorums are majorities."""
    promise_calls: list[Operation] = field(default_factory=list)
    """The calls of `promise_workload`."""
    aimed_calls: list[Operation] = field(default_factory=list)
    """The calls of `aimed_workload`."""
    failed_calls: list[Failure] = field(default_factory=list)
    """The calls of these two workloads that raised an error."""
    deadlines_s: dict[Value, float] = field(default_factory=dict)
    """See `PromiseWorkload.deadlines_s`."""
    transactions: int = 0
    """Number of multi-key transactions."""
    txn_violation: str = ""
    """Why the multi-key transactions are not serializable, or "" if they are."""
    unexpected_exits: list[NodeExit] = field(default_factory=list)
    failed_reads: list[FailedRead] = field(default_factory=list)
    converged: dict[str, Convergence] = field(default_factory=dict)
    """The convergence results for all keys, by checkpoint name. The clients are paused during each check."""
    repairs: RepairCounts = field(default_factory=RepairCounts)
    """Total repair activity over the run."""
    probes: list[Probe] = field(default_factory=list)
    """The results of probing nodes with full disks."""
    canaries: list[Probe] = field(default_factory=list)
    """How sick nodes affected the canary clients."""
    lost: list[LostDisk] = field(default_factory=list)
    failures: list[FailedOperation] = field(default_factory=list)
    unsettled: list[str] | None = None
    """The reasons why a membership change was incomplete at the end, or None if the run had no membership changes."""
    errors: list[str] = field(default_factory=list)
    """Messages about nodes that did not recover and nemeses that failed."""

    @property
    def has_changes(self) -> bool:
        """Whether the run included a membership change."""
        return any("ring" in nemesis.resources for window in self.windows for nemesis in window.nemeses)

    @property
    def convergence_rows(self) -> list[tuple[str, Convergence, RepairCounts]]:
        """Rows of (name, convergence result, repair counters) for each fault window and each checkpoint."""
        found = [
            (window.name, window.converged, window.repairs) for window in self.windows if window.converged is not None
        ]
        return found + [(moment, converged, self.repairs) for moment, converged in self.converged.items()]


async def run(cluster: ChaosCluster, run_log: RunLog, recorder: CallLog, clients: int, log: Log) -> None:
    """Execute the plan in `run_log` against the cluster, and record the results in `run_log`."""
    rng = random.Random(run_log.plan.seed)
    load = Load(cluster, recorder, random.Random(rng.getrandbits(64)))
    tracker = RepairTracker(lambda: cluster.hosts)
    run_log.begin_ns = time.monotonic_ns()
    async with asyncio.TaskGroup() as group, await kvclient.connect(cluster.addresses) as kv:
        group.create_task(load.run(clients))
        group.create_task(tracker.run(load.stop))
        await asyncio.sleep(run_log.plan.calm_s)
        quiet: list[str] = []
        for number, nemeses in enumerate(run_log.plan.windows, 1):
            before = tracker.counts
            window = await _window(load, run_log, nemeses, random.Random(rng.getrandbits(64)), log)
            left_s = run_log.plan.window_s - (window.end_ns - window.begin_ns) / 1e9
            if number < len(run_log.plan.windows):
                quiet = await _recover(
                    kv, window, quiet + load.keys.take_retired(), run_log.plan.recovery_s + max(0.0, left_s)
                )
            else:
                run_log.hold_ns = time.monotonic_ns()
                await _check_convergence(cluster, run_log, load, AFTER_FAULTS, log)
            window.repairs = tracker.counts.since(before)
            cluster.clear_expected_exits()
        run_log.rest_ns = time.monotonic_ns()
        log("all faults removed; running without faults")
        load.go.set()
        await asyncio.sleep(run_log.plan.quiesce_s)
        load.stop.set()
    run_log.end_ns = time.monotonic_ns()
    await _check_convergence(cluster, run_log, load, AT_END, log)
    tracker.record(await probe.statuses(cluster.hosts))
    run_log.repairs = tracker.counts
    log(f"reading all {len(load.keys.names)} keys from every node")
    await load.read_without_repair()
    await load.read_finally()
    run_log.operations = recorder.operations
    run_log.crdt_history = load.keys.crdt_history
    run_log.promise_calls, run_log.replicas = load.promises.log.operations, cluster.replicas
    run_log.aimed_calls = list(load.aimed.history(lambda *_: False))  # the machine may be too busy to list a key
    run_log.failed_calls = [*load.promises.log.failures, *load.aimed.log.failures]
    run_log.deadlines_s = load.promises.deadlines_s
    run_log.failed_reads = load.failed_reads
    run_log.txn_violation, run_log.transactions = (
        load.txn_violation,
        len(load.ledger.transactions) + len(load.ledger.balances),
    )
    run_log.unexpected_exits = cluster.unexpected_exits()
    run_log.lost, run_log.failures = cluster.lost, load.failures
    run_log.failures += [
        FailedOperation(round(at_s * 1e9), f"a transaction: {message}", needs_majority_only=False)
        for at_s, message in load.ledger.failures
    ]
    if run_log.has_changes:
        run_log.unsettled = membership.unsettled(await membership.fetch_ring(cluster))


async def _recover(kv: Kv, window: Window, keys: list[str], seconds: float) -> list[str]:
    """Wait `seconds` without faults, and record how quickly the replicas of the retired `keys` converge.

    Returns the keys that did not converge. The clients use other keys meanwhile, so these get no read repair.
    """
    began_s = time.monotonic()
    window.converged = await wait_for_convergence(kv, keys, seconds)
    await asyncio.sleep(max(0.0, began_s + seconds - time.monotonic()))
    return [state.key for state in window.converged.differing]


async def _check_convergence(cluster: ChaosCluster, run_log: RunLog, load: Load, moment: str, log: Log) -> None:
    """Pause the clients, wait until the replicas of every key have converged, and record the result."""
    await load.hold()
    names = [*load.keys.names, *load.ledger.keys, *load.promises.keys]
    log(f"{moment}: clients paused; the replicas of {len(names)} keys must converge within {run_log.converge_s:g} s")
    async with await kvclient.connect(cluster.addresses) as kv:
        converged = await wait_for_convergence(kv, names, run_log.converge_s, cluster.hosts)
    run_log.converged[moment] = converged
    log("  did not converge" if converged.after_s is None else f"  converged after {converged.after_s:.1f} s")


async def _wait_replicated(load: Load, within_s: float) -> int:
    """Return a recent monotonic time (ns) such that all writes acknowledged before it are confirmed on all replicas.

    Replication has no time bound: after a connection drops, a write waits for the reconnect and for hint delivery.
    Raises LocalError if a key does not converge within `within_s`.
    """

    async def see_used(kv: Kv) -> int:
        since_ns = time.monotonic_ns()
        if states := (await wait_for_convergence(kv, load.keys.take_used(), within_s)).differing:
            raise LocalError(f"the replicas of {states[0].key} did not converge within {within_s:g} s: {states[0]}")
        return since_ns

    async with await kvclient.connect(load.cluster.addresses) as kv:
        await see_used(kv)  # all keys used so far, which is slow
        return await see_used(kv)  # the few keys used during the first pass


async def _window(load: Load, run_log: RunLog, nemeses: tuple[Nemesis, ...], rng: random.Random, log: Log) -> Window:
    """Run the nemeses concurrently, then remove any remaining faults."""
    cluster, wait_replicated = load.cluster, partial(_wait_replicated, load, run_log.converge_s)
    window, before = Window(nemeses, time.monotonic_ns(), nodes=len(cluster.names)), cpu()
    run_log.windows.append(window)
    log(f"{window.name}")

    def note(message: str) -> None:
        window.events.append((time.monotonic_ns(), message))
        log(f"  {message}")

    begun = asyncio.Event()
    if not any("ring" in nemesis.resources for nemesis in nemeses):
        begun.set()

    async def run_one(nemesis: Nemesis, own: random.Random) -> None:

        def record_canary(probe: Probe) -> None:
            run_log.canaries.append(probe._replace(message=f"{nemesis.name}: {probe.message}"))

        ctx = FaultContext(
            cluster,
            rng=own,
            seconds=run_log.plan.window_s,
            log=note,
            record_probe=run_log.probes.append,
            record_canary=record_canary,
            wait_replicated=wait_replicated,
            is_alone=len(nemeses) == 1,
            begun=begun,
        )
        if "ring" not in nemesis.resources:
            await begun.wait()
        try:
            await nemesis.run(ctx)
        finally:
            begun.set()

    attacks = [run_one(nemesis, random.Random(rng.getrandbits(64))) for nemesis in nemeses]
    for nemesis, outcome in zip(nemeses, await asyncio.gather(*attacks, return_exceptions=True), strict=True):
        if isinstance(outcome, BaseException):
            note(f"{nemesis.name} failed: {outcome}")
            run_log.errors.append(f"{window.name}: {nemesis.name} failed: {outcome!r}")
    try:
        await cluster.restore()
    except Exception as error:
        note(f"could not remove all faults: {error}")
        run_log.errors.append(f"{window.name}: could not remove all faults: {error}")
    window.end_ns, window.slowdown = time.monotonic_ns(), cpu().slowdown(before)
    return window
