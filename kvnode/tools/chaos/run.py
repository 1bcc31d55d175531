"""One run of `kvnode chaos`: start a cluster, run the program under faults, heal, read the keys, and check."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import kvclient
from kvclient.internal import Partitions, each
from kvclient.net.addressing import credentials
from kvnode import __version__
from kvnode.faults import call_faults
from kvnode.faults.fault_log import FaultLog
from kvnode.faults.injections import Injection, Untested, last_faults
from kvnode.faults.interface import log_of
from kvnode.local.chaos import Chaos, disturb_nodes, disturbs_calls
from kvnode.local.embedded import LocalCluster, config_file_of
from kvnode.local.statefile import LocalError
from kvnode.testing.history.history import History
from kvnode.testing.history.internal import begin_final_reads, choose_cluster, recording_of, set_zero
from kvnode.testing.history.recording.journal import Journal
from kvnode.testing.history.report import HistoryReport
from kvnode.tools.admin import output
from kvnode.tools.chaos import gateway
from kvnode.tools.chaos.program import POLL_S, Program
from kvnode.tools.chaos.ticker import Ticker
from kvnode.tools.chaos.timer import Timer, has_begun

FINAL_READS_S: Final = 30.0
"""The time for reading the recorded keys at the end. Keys that it does not reach are checked without that read."""
_NOT_INHERITED: Final = (*credentials.VARIABLES, "KVNODE_ZONE")
"""These belong to another cluster. With credentials, a client would require TLS."""


@dataclass(frozen=True)
class Plan:
    """What to run, and how."""

    command: Sequence[str]
    seed: int
    kinds: Sequence[str] | None
    duration_s: float
    repeats: bool
    calls_max: int
    exempt: Sequence[str]
    umask: int
    owns_stdout: bool
    """If true, the program's output goes to stderr."""
    needs_gateway: bool
    http_port: int | None
    shows_faults: bool
    """Whether to tell of each fault as it happens."""


class Outcome(NamedTuple):
    """The result of a run."""

    report: HistoryReport
    exit_codes: Counter[int]
    """How often the program ended with each code of its own."""
    failed_run_ns: tuple[int, int]
    """The beginning and the end of the first run that failed."""
    ended_after_signal: bool
    """Whether the exit code came after the SIGTERM that ends the duration."""
    untested: Untested
    """The sites to which `--faults calls` has not given each error."""

    @property
    def has_calls(self) -> bool:
        """Whether the program has made a call that was recorded or counted."""
        recording = recording_of(self.report)
        return bool(recording.entries or recording.skipped)

    @property
    def has_unrecorded_calls(self) -> bool:
        """Whether a client that is not recorded has used the cluster."""
        recording = recording_of(self.report)
        return recording.has_unrecorded_client or recording.has_unrecorded_write

    def call_faults(self) -> list[Injection]:
        """Return the faults that were injected into the program's calls, and the errors that the nodes have caused."""
        recording = recording_of(self.report)
        failed = (each for each in recording.entries if each.error and not each.is_extra and not each.origin.is_lock)
        errors = [Injection(each.ended_ns or 0, None, each.method, each.origin.site, each.error) for each in failed]
        return [*recording.injections, *errors]

    def last_faults(self) -> str:
        """Return a message with the last faults before the program's first failure, or nothing."""
        began_ns, ended_ns = self.failed_run_ns
        before = [each for each in self.call_faults() if each.at_ns <= ended_ns]
        # With --repeat, a run may only have found what an earlier one has broken.
        return last_faults([each for each in before if each.at_ns >= began_ns] or before)


def run(cluster: LocalCluster, plan: Plan, interrupted: threading.Event, tell: Callable[[str], None]) -> Outcome:
    """Run the program until it ends, its time is over or `interrupted` is set. Raises LocalError or ConfigError."""
    prepare(plan)
    with ExitStack() as stack:
        url = stack.enter_context(cluster)
        try:
            chaos = cluster.chaos(seed=plan.seed, kinds=plan.kinds)
        except ValueError as error:
            raise kvclient.ConfigError(str(error)) from error
        history = stack.enter_context(History(calls_max=plan.calls_max))
        runs, untested = _run_under_faults(_Stage(cluster, url, chaos, history), plan, interrupted, tell)
        with output.step("reading the recorded keys"):
            read_recorded_keys(history, url)
    with output.step("checking the calls"):
        report = history.check(exempt=plan.exempt)
    return Outcome(report, runs.exit_codes, runs.failed_run_ns, runs.ended_after_signal, untested)


class _Stage(NamedTuple):
    """A running cluster, its faults, which have not begun, and the history that records its clients."""

    cluster: LocalCluster
    url: str
    chaos: Chaos
    history: History


def _run_under_faults(
    stage: _Stage, plan: Plan, interrupted: threading.Event, tell: Callable[[str], None]
) -> tuple[_Runs, Untested]:
    """Run the program, and leave the cluster healed. Return its runs, and the errors that its calls have not met."""
    log = log_of(stage.cluster.faults)
    journal = choose_cluster(stage.history, log.addresses)
    tell(f"started a temporary cluster at {stage.url}; the seed is {plan.seed}")
    with ExitStack() as services, ExitStack() as node_faults:
        # Unlike the faults of nodes, these cannot wait for the first call, because processes inherit them.
        calls = services.enter_context(call_faults.injecting(log, plan.seed)) if disturbs_calls(stage.chaos) else None
        variables = start_gateway(stage.cluster, plan, services, tell)
        zero_ns = log.now_ns()
        set_zero(stage.history, zero_ns)

        def heal() -> None:
            if calls is not None:
                calls.end()
            if has_begun(journal, log):
                tell("healing the cluster, and checking the calls")
            node_faults.close()

        begin_faults = partial(disturb_nodes, stage.chaos, node_faults)
        timer = Timer(journal, log, plan.duration_s, repeats=plan.repeats, begin_faults=begin_faults, tell=tell)
        ticker = Ticker(log, zero_ns, tell) if plan.shows_faults else None
        runs = _Runs(plan, interrupted, timer, ticker, journal, log)
        runs.supervise({**os.environ, **variables, "KVNODE_URL": stage.url}, heal)
        return runs, {} if calls is None else calls.untested()


def prepare(plan: Plan) -> None:
    """Keep the settings and ports of other clusters from the program. Raises ConfigError."""
    for variable in _NOT_INHERITED:
        os.environ.pop(variable, None)
    if plan.http_port is not None:
        gateway.require_free(plan.http_port)


def why_no_calls(report: HistoryReport) -> str:
    """Return the remedy for a program whose calls are not recorded."""
    recording = recording_of(report)
    if recording.has_unrecorded_client or recording.has_unrecorded_write:
        return f"install kvnode {__version__} for the program, and no other release of kvclient"
    if recording.other_clusters:
        return f"let the program connect to KVNODE_URL instead of {min(recording.other_clusters)}"
    return "let the program connect to KVNODE_URL, or to the gateway at DAPR_HTTP_PORT"


def start_gateway(cluster: LocalCluster, plan: Plan, stack: ExitStack, tell: Callable[[str], None]) -> dict[str, str]:
    """Start the gateway, and return the variables that lead to it."""
    if not plan.needs_gateway:
        return {}
    # Setting only the other variables would redirect some SDKs and not others.
    if plan.http_port is None and (names := gateway.variables_in_use()):
        tell(
            f"the program keeps {', '.join(names)}, so its calls to that sidecar are real, and are not tested; to use"
            " the temporary cluster, unset the variables or pass --http-port"
        )
        return {}
    assert cluster.directory is not None
    try:
        variables = stack.enter_context(gateway.running(cluster.directory, plan.http_port, config_file_of(cluster)))
    except LocalError as error:
        if plan.http_port is not None:
            raise
        tell(f"calls to Dapr's API are real, and are not tested, because {error}")  # most programs make none
        return {}
    # A launcher such as `dapr run` sets only the ports, and Dapr's SDKs prefer the endpoints.
    also = "" if plan.http_port is None else ", and omit --http-port"
    tell(f"to keep your own Dapr sidecar, set DAPR_HTTP_PORT before this command{also}")
    return variables


@dataclass
class _Runs:
    """Runs the program once or repeatedly, and collects its exit codes."""

    plan: Plan
    interrupted: threading.Event
    timer: Timer
    ticker: Ticker | None
    journal: Journal
    log: FaultLog
    exit_codes: Counter[int] = field(default_factory=Counter)
    failed_run_ns: tuple[int, int] = (0, 0)
    ended_after_signal: bool = False

    def supervise(self, environment: Mapping[str, str], heal: Callable[[], None]) -> None:
        """Run the program, and call `heal` once: before the signal that ends its time, or else at the end."""
        plan = self.plan
        is_healed = False
        while not is_healed and self._may_run():
            began_ns = self.log.now_ns()
            program = Program(plan.command, environment, plan.umask, sys.stderr.fileno() if plan.owns_stdout else None)
            try:
                while self._may_run() and program.exit_code() is None:
                    time.sleep(POLL_S)
                if program.exit_code() is None and not self.interrupted.is_set():
                    heal()  # the program may check its data when it gets the signal
                    is_healed = True
                code = program.exit_code()
            finally:
                after_signal = program.stop()
            if code is None and not plan.repeats:  # a run that --repeat cuts short has not finished its work
                code = after_signal
                self.ended_after_signal = True
            # Ctrl-C also reaches the program, whose reaction to it is no failure.
            if code is not None and not self.interrupted.is_set():
                self._count(code, began_ns)
            cannot_start = code and not has_begun(self.journal, self.log)
            if cannot_start or not plan.repeats:
                break
        if not is_healed:
            heal()

    def _may_run(self) -> bool:
        if self.ticker is not None:
            self.ticker.poll()
        return not self.interrupted.is_set() and self.timer.has_time(is_first_run=not self.exit_codes)

    def _count(self, code: int, began_ns: int) -> None:
        if code and not any(self.exit_codes):
            self.failed_run_ns = began_ns, self.log.now_ns()
        self.exit_codes[code] += 1


def read_recorded_keys(history: History, url: str) -> None:
    """End a history with a read of each key that the program has used."""
    asyncio.run(_read_all(url, begin_final_reads(history)))


async def _read_all(url: str, names: Sequence[str]) -> None:
    """Read each key from all of its replicas, because most losses show only in a read."""
    async with kvclient.connect(url, connect_timeout=FINAL_READS_S) as kv:
        table = Partitions(kv).table

        async def read(name: str) -> None:
            store, _, key = name.partition("\0")
            await kv.store(store).get(key, consistency="strong", r=table.settings(store).replicas)

        with suppress(TimeoutError):
            async with asyncio.timeout(FINAL_READS_S):
                await each(names, read)
