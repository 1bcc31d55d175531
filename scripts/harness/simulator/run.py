"""Run one scenario and return its verdict.

A run has two phases. *Safety*: clients work while faults come and go, and the oracle checks every row and every
response. *Liveness*: all faults are healed, every call must finish and the replicas must converge (`quiescence`).
Finally, `checker` verifies the whole client history.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from typing import Any, Final

from kvclient.wire.stores import MAJORITY
from kvclient.wire.values import NO_VERSION, parse_etag
from kvnode.config import Config, Limits, NodeConfig, StoreConfig, local
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import InvariantViolation
from kvnode.testing.checker.check import check_history
from kvnode.testing.checker.guarantees import violations
from kvnode.testing.checker.history import Operation
from kvnode.testing.checker.operation import describe
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import CLOCK_ERROR_S, WRONG_CLOCK_ERROR_S, Setup
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from kvnode.testing.simulation.loop import EPOCH_S, SimStuck, SimUnhandledError
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.promise_workload import count_write_results
from scripts.harness.simulator.aimed import CACHE
from scripts.harness.simulator.backup_check import small_pages
from scripts.harness.simulator.batch_counts import count_batches
from scripts.harness.simulator.budget_check import QUEUE
from scripts.harness.simulator.busy_nodes import busy_nodes
from scripts.harness.simulator.compiled import PassiveOracle, has_oracle, without_patches
from scripts.harness.simulator.crdt_check import TYPES
from scripts.harness.simulator.faults import clocks_are_correct
from scripts.harness.simulator.hash_tags import first_character_tags
from scripts.harness.simulator.hints_only import disable_anti_entropy
from scripts.harness.simulator.lock_check import QueueChecker, is_queue_workload
from scripts.harness.simulator.membership import END_S, Operator
from scripts.harness.simulator.nemesis import Nemesis, client_name
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.page_check import checked_pages
from scripts.harness.simulator.quiescence import POLL_S, QuiescenceCheck
from scripts.harness.simulator.restored import RestoredStart
from scripts.harness.simulator.scenario import Action, Cluster, Scenario
from scripts.harness.simulator.short_timeouts import kept_ms, short_timeouts
from scripts.harness.simulator.small_chunks import small_chunks
from scripts.harness.simulator.store_settings import SettingsOperator
from scripts.harness.simulator.transfer_check import small_batches
from scripts.harness.simulator.violation import Violation, fail_check
from scripts.harness.simulator.witness import follow_placement, witness
from scripts.harness.simulator.workload import RunContext, Worker

EXCEPTION: Final = "unexpected exception"
"""Prefix of the check name when a run fails with an unexpected exception."""
REPAIR_LIMITS: Final[dict[str, Any]] = {"repair_interval_s": 3.0, "tree_rebuild_s": 24.0, "tree_leaves_max": 1 << 12}
"""Limits that make repair run in seconds instead of minutes or days. A scenario's own limits take precedence."""
_STEPS_MAX: Final = 3_000_000

OnEvent = Callable[..., None]


@dataclass(frozen=True)
class Problem:
    """A failed check. `check` names it, independently of keys and times, and `text` gives the details."""

    check: str
    text: str
    evidence: tuple[str, ...] = ()


@dataclass(frozen=True)
class Verdict:
    """The result of one run. `problem` is None if all checks passed."""

    scenario: Scenario
    problem: Problem | None
    digest: str
    steps: int
    virtual_s: float
    history: list[Operation] = field(repr=False)
    purged: int = 0
    """Number of tombstone rows that were purged."""
    unjudged: int = 0
    """Number of key histories for which a checker ran out of budget, so that their result is unknown."""
    batches: dict[str, int] = field(default_factory=dict)
    """The counts of `batch_counts`."""
    write_results: dict[str, int] = field(default_factory=dict)
    """The results of the acknowledged writes of `promise_check`."""
    aimed: dict[str, int] = field(default_factory=dict)
    """How often calls followed each step of a background protocol (`aimed`)."""
    has_write_after_purge: bool = False
    """Whether clients were still writing when a tombstone was purged."""
    transfer_cuts: dict[str, int] = field(default_factory=dict)
    """The counts of `transfer_check`."""
    states: dict[str, int] = field(default_factory=dict)
    """How often the run reached each of the `rare_states`."""

    def count(self, status: str) -> int:
        """Return the number of operations that ended with `status`: "ok", "fail" or "info"."""
        return sum(operation.status == status for operation in self.history)


def run(scenario: Scenario, on_event: OnEvent | None = None) -> Verdict:
    """Run a scenario and return its verdict. `on_event` receives events for display and does not affect the run."""
    trial = Trial(scenario, on_event)
    problem = None
    if not (client_log := logging.getLogger("kvclient")).hasHandlers():
        client_log.addHandler(logging.NullHandler())  # warnings are expected under faults
    try:
        with as_violations():
            trial.execute()
    except Violation as violation:
        problem = Problem(violation.check, str(violation), violation.evidence)
    except Exception:
        trial.world.close()
        raise
    verdict = Verdict(
        scenario,
        problem,
        trial.world.loop.digest,
        trial.world.loop.steps,
        trial.world.now_ms / 1000,
        trial.context.recorder.operations,
        trial.oracle.tombstones.count,
        trial.unjudged,
        batches=dict(trial.batches),
        write_results=dict(count_write_results(trial.context.promises.workload.log.operations)),
        aimed=dict(trial.context.aimed.hits),
        has_write_after_purge=trial.has_write_after_purge(),
        transfer_cuts=dict(trial.context.transfers.cuts),
        states=dict(trial.states),
    )
    trial.world.close()
    return verdict


@contextmanager
def as_violations() -> Iterator[None]:
    """Convert failures of the simulated cluster into Violation. Errors in the simulator itself propagate unchanged."""
    try:
        yield
    except SimStuck as stuck:
        raise Violation("run does not finish", str(stuck)) from stuck
    except SimUnhandledError as error:
        cause = error.__cause__
        if isinstance(cause, Violation):
            raise cause from error
        if isinstance(cause, InvariantViolation):
            raise Violation("invariant violated", str(cause)) from error
        raise Violation(f"{EXCEPTION}: {type(cause).__name__}", f"{error}: {cause!r}") from error
    except InvariantViolation as violation:
        raise Violation("invariant violated", str(violation)) from violation


def make_config(cluster: Cluster) -> Config:
    """Return the node configuration for a scenario's cluster. Its limits may be outside what a cluster file allows."""
    store = StoreConfig(
        replicas=cluster.replicas,
        q1=cluster.q1,
        q2=cluster.q2,
        w=MAJORITY if cluster.w_is_majority else 1,
        durability=cluster.durability,
        mix=cluster.mix,
        gc_grace_s=cluster.gc_grace_s or StoreConfig.gc_grace_s,
        bytes_max=cluster.bytes_max,
        when_full="evict" if cluster.bytes_max else "refuse",
        hash_tags=cluster.has_tags,
    )
    nodes = tuple(NodeConfig(node.id, node.host, node.port) for node in local(cluster.nodes).nodes)
    if zones := cluster.zones:
        nodes = tuple(
            replace(node, zone=f"z{at % zones}", host=f"127.0.{at % zones}.{at // zones // 2 + 1}")
            for at, node in enumerate(nodes)
        )
    limits: dict[str, Any] = {**REPAIR_LIMITS, **dict(cluster.limits)}
    stores = {"default": store}
    if cluster.cache_bytes:
        stores[CACHE] = replace(store, name=CACHE, bytes_max=cluster.cache_bytes, when_full="evict")
    if cluster.queue_bytes:
        stores[QUEUE] = replace(store, name=QUEUE, bytes_max=cluster.queue_bytes)
    for side in cluster.side_stores:
        w = MAJORITY if side.w_is_majority else 1
        stores[side.name] = replace(
            store, name=side.name, w=w, gc_grace_s=side.gc_grace_s, bytes_max=side.bytes_max, when_full="refuse"
        )
    if cluster.merges and not cluster.restored_keys:  # otherwise the backup declares them
        stores |= {name: replace(store, name=name, type=name) for name in TYPES}
    return Config("sim", nodes, Path("nowhere"), cluster.partitions, stores, Limits(**limits))


class Trial:
    """One run of a scenario: the simulated world with its oracle, nemesis and workload."""

    def __init__(self, scenario: Scenario, on_event: OnEvent | None = None) -> None:
        self.scenario = scenario = scenario if has_oracle() else without_patches(scenario)
        cluster = scenario.cluster
        self.world = SimWorld(scenario.seed, make_config(cluster), spares=cluster.spares, fifo=cluster.is_fifo)
        self.world.on_event = on_event
        self.world.loop.step_max = _STEPS_MAX
        self.oracle = (Oracle if has_oracle() else PassiveOracle)(
            cluster.q2,
            replicas=cluster.replicas,
            now_ms=lambda: WALL_EPOCH_MS + self.world.now_ms,
            kept_ms=kept_ms(is_purged=cluster.gc_grace_s > 0),
            grace_ms=1000 * cluster.gc_grace_s if clocks_are_correct(scenario) else 0,
        )
        self.oracle.tombstones.other_graces_ms = {
            side.name.encode(): 1000 * side.gc_grace_s for side in cluster.side_stores
        }
        if cluster.durability == "os":
            self.world.watch(on_written=self._on_durable)
        else:
            self.world.watch(on_durable=self._on_durable, on_written=self.oracle.on_written)
        self.context = RunContext(self.world, self.oracle, scenario)
        self.context.locks.clocks_differ = not clocks_are_correct(scenario)
        self.nemesis = Nemesis(self.world, scenario, self._on_start)
        if is_queue_workload(scenario):
            self.context.locks.queue = QueueChecker(self.nemesis.dead_clients)
        follow_placement(self.world, self.oracle)
        self.operator = Operator(self.world, scenario, self.nemesis)
        self.settings = SettingsOperator(self.world, scenario)
        self.oracle.on_last_copy = self.nemesis.on_last_copy
        self.context.aimed.isolate = self.nemesis.isolate
        self.nemesis.on_wires_changed = self.context.promises.slow_links.on_wires_changed
        self._first_purge_s = inf
        self.unjudged = 0
        self.batches: Counter[str] = Counter()
        self.states: Counter[str] = Counter()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def _on_durable(self, replica: int, key: bytes, key_state: KeyState) -> None:
        self.oracle.on_durable(replica, key, key_state)
        self.context.promises.on_durable(replica, key, key_state)
        self.context.aimed.evictions.on_durable(key, key_state)
        if self.oracle.tombstones.count:
            self._first_purge_s = min(self._first_purge_s, self.world.loop.now_s)

    def has_write_after_purge(self) -> bool:
        """Return whether a client began a write after the first tombstone was purged."""
        return any(not each.is_read and each.call_s > self._first_purge_s for each in self.context.operations)

    def _on_start(self, host: SimHost) -> None:
        """Attach the oracle to a node process that has just started, and disable anti-entropy if the
        scenario says so.
        """
        if not has_oracle():
            return
        witness(host, self.oracle, self.states)
        count_batches(host, self.batches)
        self.context.aimed.attach(host)
        self.context.transfers.attach(host)
        if host.is_up and not self.scenario.cluster.compares and not self.nemesis.is_over:
            disable_anti_entropy(host)

    def execute(self) -> None:
        """Run the scenario and check its history. Raises Violation if a check fails."""
        cluster = self.scenario.cluster
        with (
            first_character_tags(is_on=cluster.has_tags),
            short_timeouts(
                is_purged=cluster.gc_grace_s > 0, outcomes=cluster.outcomes, indexes_early=cluster.indexes_early
            ),
            small_chunks(self.scenario),
            small_pages(),
            self.context.points,
            small_batches(self.scenario),
            busy_nodes(cluster.start_ms),
            checked_pages(self.states) if has_oracle() else nullcontext(),
        ):
            self.world.run(self._main())
        self.context.backups.check(clocks_are_correct=clocks_are_correct(self.scenario))
        for finding in self._findings():
            fail_check(finding.checker, f"key '{finding.key}': {finding.message}", map(_line, finding.evidence))

    async def _main(self) -> None:
        restored = None
        if self.scenario.cluster.restored_keys:
            restored = RestoredStart(self.scenario, self.context, self.nemesis)
            await restored.found()
        else:
            for index in range(self.scenario.cluster.nodes):
                self.nemesis.start(index)
        await self.world.serving()
        self.context.promises.began_s = self.world.loop.now_s
        self.nemesis.begin()
        faults = asyncio.create_task(self.nemesis.run())
        for number, acts in enumerate(self.scenario.clients):
            name = client_name(number)
            zone = f"z{number % zones}" if (zones := self.scenario.cluster.zones) else ""
            self._tasks[name] = self.world.spawn(name, Worker(self.context, name, acts, zone).main)
        operator = self.world.spawn("operator", self.operator.run) if self.scenario.changes else None
        has_cuts, transfers = self.scenario.cluster.transfer_cuts, self.context.transfers
        cuts = asyncio.create_task(transfers.cut(self.nemesis.cut_power)) if has_cuts else None
        settings = self.world.spawn("settings", self.settings.run) if self.scenario.settings else None
        while self._working() and not faults.done():
            await asyncio.wait([*self._working(), faults], timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
        faults.cancel()
        self.world.emit_event("heal")
        await self.nemesis.heal()
        self.context.promises.healed_s = self.world.loop.now_s
        await self._wait_for_clients()
        self.context.aimed.end_slow_repair()
        if settings is not None:
            await asyncio.wait((settings,), timeout=END_S)
            if not settings.done():
                fail_check("change of store settings never ends", f"after {END_S:g} s without faults")
            settings.result()
            await self.settings.check()
        if operator is not None:
            await asyncio.wait((operator,), timeout=END_S)
            if not operator.done():
                fail_check("membership change is never accepted", f"last response: {self.operator.last_response}")
            operator.result()
            if cuts is not None:
                transfers.stop_cutting()
                await cuts
                await self.world.serving()
            await self.operator.end()
        if restored is not None:
            restored.check()
        await QuiescenceCheck(self.scenario, self.context, self.nemesis).run()

    def _working(self) -> list[asyncio.Task[None]]:
        """Return the tasks of the clients that are still running. Re-raises the exception of any client that failed."""
        for task in self._tasks.values():
            if task.done():
                task.result()
        names = [name for name in self._tasks if name not in self.nemesis.dead_clients]
        return [self._tasks[name] for name in names if not self._tasks[name].done()]

    async def _wait_for_clients(self) -> None:
        """Wait for all clients to finish their calls, and fail if they take too long."""
        acts = [act for acts in self.scenario.clients for act in acts]
        bound_s = 30.0 + sum(_longest_s(act) for act in acts)
        end_s = self.world.loop.now_s + bound_s
        while working := self._working():
            if self.world.loop.now_s > end_s:
                names = ", ".join(task.get_name() for task in working)
                fail_check("client never finishes", f"{names} still running {bound_s:.0f} s after all faults ended")
            await asyncio.wait(working, timeout=1.0)

    def _findings(self) -> Iterator[Finding]:
        """Check the history of each workload."""
        context, promises = self.context, self.context.promises
        conditions, log = promises.conditions(), promises.workload.log
        setup = Setup(*map(min, zip(*self.operator.quorums, strict=True)))
        general, mixed = (
            [self._unknown_if_lost(operation) for operation in recorder.operations]
            for recorder in (context.recorder, log)
        )
        report = check_history(general, setup)
        self.unjudged = len(report.unknown)
        yield from report.findings
        yield from context.aimed.findings(promises.began_s)
        yield from conditions.wrong_failures(log.failures, log.operations)
        setup = replace(
            setup, clock_error_s=CLOCK_ERROR_S if clocks_are_correct(self.scenario) else WRONG_CLOCK_ERROR_S
        )
        may_evict = promises.may_evict if self.scenario.cluster.bytes_max else None
        yield from violations(mixed, replace(setup, may_evict=may_evict, extra_rules=conditions.rules))

    def _unknown_if_lost(self, write: Operation) -> Operation:
        """Mark an eventual write as unknown if the faults have destroyed all its copies."""
        if write.is_strong or write.is_read or not write.is_ok:
            return write
        version = parse_etag(write.saw_etag or "") or NO_VERSION
        is_lost = self.oracle.may_be_lost(self.context.row_key(write.key), version, self._failed_disks())
        return write.as_unknown() if is_lost or self.context.promises.may_be_lost_hint(write) else write

    def _failed_disks(self) -> int:
        """Return the bitmask of the replicas that are out of service."""
        return (1 << self.world.replicas) - 1 - sum(1 << host.replica for host in self.world.hosts if host.is_serving)


def _line(operation: Operation) -> str:
    """Format an operation as a line of evidence: its times, its client and its description."""
    call_ms = operation.call_ns / 1e6 - EPOCH_S * 1000
    until = "?" if operation.return_ns is None else f"{operation.return_ns / 1e6 - EPOCH_S * 1000:.3f}"
    return f"{call_ms:.3f} to {until} ms  {operation.client}: {describe(operation)}"


def _longest_s(act: Action) -> float:
    return (act.timeout_ms / 1000 + 1.0) * (len(act.keys) + 9) + act.pause_ms / 1000
