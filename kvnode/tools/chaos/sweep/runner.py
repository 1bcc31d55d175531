"""Carries out the runs of a sweep. They share one cluster and one gateway, but each has its own history and trace.

A run has four steps: reset the stores, write the run's fault (its *aim*) to a new trace, run the program until it ends
or its time is over, and check the history. The *baseline* is the sweep's first run, which has no fault.
"""

from __future__ import annotations

import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import IO, Final

from kvclient import KvError, sync
from kvclient.internal import recording
from kvnode.faults import call_faults
from kvnode.faults.interface import log_of
from kvnode.local.embedded import LocalCluster
from kvnode.local.statefile import LocalError
from kvnode.testing.history.history import History
from kvnode.testing.history.internal import choose_cluster, has_anomalies, recording_of
from kvnode.testing.history.report import HistoryReport
from kvnode.testing.injection.aimed import injector
from kvnode.testing.injection.aimed.trace import ANONYMOUS, CURRENT, HOLD_S_MAX, Aim, Answer, Call, Held, Hit, Trace
from kvnode.tools.chaos import run as random_run
from kvnode.tools.chaos.program import POLL_S, Program
from kvnode.tools.chaos.run import FINAL_READS_S, Plan
from kvnode.tools.chaos.sweep import streams
from kvnode.tools.chaos.sweep.stores import Stores
from kvnode.tools.chaos.sweep.verdict import Run, lock_names
from kvnode.tools.chaos.timer import OVERTIME_S

BACKOFF_S: Final = 35.0
"""The time that a program may spend waiting after its fault, before it goes on."""
SLOWDOWN: Final = 4
"""A run hangs if, after its fault, it takes `BACKOFF_S` plus this many times as long as the whole baseline."""
LOCK_WAIT_S_MAX: Final = 120.0
"""The further time for a program that may be waiting for a lock to expire."""
POLL_S_MAX: Final = 1.0
"""The most that one poll takes from a run's time. Ctrl-Z suspends the program too, which then does not hang."""
ALLOW_REAL_CALLS: Final = "--allow-real-calls"


class CutShortError(Exception):
    """The sweep cannot go on. The message gives the reason, and is printed as it is."""


@dataclass
class Findings:
    """What the histories of some runs have shown."""

    violations: list[str] = field(default_factory=list)
    anomalies: list[str] = field(default_factory=list)

    def add(self, report: HistoryReport) -> None:
        """Keep the first findings of each kind, because later runs mostly repeat them."""
        self.violations = self.violations or report.violations[:1]
        if has_anomalies(report) and not self.anomalies:
            self.anomalies = [*report.stale_reads[:1], *report.lost_updates[:1], *report.unfenced_writes[:1]]


@dataclass
class Runner:
    """Runs the program with one fault, or with none."""

    cluster: LocalCluster
    plan: Plan
    stores: Stores
    directory: Path
    """The sweep's own directory, in which the link `CURRENT` leads to the trace of the run in progress."""
    variables: Mapping[str, str]
    """The environment variables through which the program finds the gateway."""
    stdin_copy: IO[bytes]
    interrupted: threading.Event
    tell: Callable[[str], None]
    allows_real_calls: bool
    baseline: Run | None = None
    """The first run, once `trials` has set it."""
    first_report: HistoryReport | None = None
    runs: int = 0

    def run(self, aim: Aim | None, findings: Findings, *, after: Run | None = None) -> Run:
        """Run on empty stores, or on the data that the run `after` has left.

        Raises CutShortError, or LocalError if the stores cannot be emptied.
        """
        try:
            return self._run(aim, findings, after)
        except KvError as error:  # the earlier runs keep their results
            raise CutShortError(
                f"The sweep stopped, because its temporary cluster failed: {error}. Run it again, and make sure that"
                " nothing kills the nodes."
            ) from error

    def _run(self, aim: Aim | None, findings: Findings, after: Run | None) -> Run:
        if after is None:
            self.stores.empty()
        else:  # an operator would restart the program only after the locks of its last run had expired
            self.stores.expire_locks(lock_names(after.calls(), self.baseline or after))
        self.runs += 1
        with History(calls_max=self.plan.calls_max) as history:
            journal = choose_cluster(history, log_of(self.cluster.faults).addresses)
            known_lines = {call.site.line for call in self.baseline.calls()} if self.baseline else set()
            trace = Trace.create(journal.directory, aim, known_lines)
            _make_current(self.directory, trace)
            run = self._execute(trace)
            random_run.read_recorded_keys(history, self.cluster.url)
        report = history.check(exempt=self.plan.exempt)
        findings.add(report)
        self.stores.drop_waiters({hold.name for hold in recording_of(report).holds})
        if self.first_report is None:
            self.first_report = report
            self._refuse_other_clusters(report)
        return run

    def _refuse_other_clusters(self, report: HistoryReport) -> None:
        if (others := recording_of(report).other_clusters) and not self.allows_real_calls:
            raise CutShortError(
                f"The sweep stopped, because the program calls another cluster, at {min(others)}. Those calls get no"
                f" faults, and each run would repeat them: let it connect to KVNODE_URL, or pass {ALLOW_REAL_CALLS}."
            )

    def _environment(self) -> dict[str, str]:
        # A buffered stdout would be out of order with stderr, and would be lost in a crash.
        environment = {"PYTHONUNBUFFERED": "1", **os.environ, **self.variables, "KVNODE_URL": self.cluster.url}
        # The variable already names this run's history. The sweep's directory adds the injector.
        environment[recording.VARIABLE] += f"{os.pathsep}{self.directory}"
        environment.pop("PYTEST_CURRENT_TEST", None)  # a test that runs the sweep is not one of the program's
        return environment

    def _execute(self, trace: Trace) -> Run:
        """Run the program until it ends, its time is over, or the sweep is interrupted."""
        environment = self._environment()
        began_s = time.monotonic()
        with tempfile.TemporaryFile("a+b", buffering=0) as output, closing(streams.Input(self.stdin_copy)) as stdin:
            program = Program(
                self.plan.command,
                environment,
                self.plan.umask,
                stdout=output.fileno(),
                stderr=output.fileno(),
                stdin=stdin.descriptor,
            )
            try:
                for _ in self._polls(trace):
                    if program.exit_code() is not None or self.interrupted.is_set():
                        break
                    stdin.feed()
                    streams.trim(output)
                run = Run(trace.aim, events=(), exit_code=program.exit_code(), took_s=time.monotonic() - began_s)
            finally:
                trace.disarm()  # the program may check its data when it gets the signal
                code_after_signal = program.stop()
            run.output = streams.last_lines(output)
        if self.interrupted.is_set():  # Ctrl-C also reaches the program, whose reaction to it is no failure
            raise CutShortError("The sweep was interrupted.")
        _wait_for_held_write(trace)
        # Answers serve only the program's processes, which choose stale reads from them.
        run.events = [each for each in trace.events() if not isinstance(each, Answer)]
        if run.exit_code is None and self._has_duration:  # without a duration, a run that has not ended hangs
            self._note_signal(run, code_after_signal, is_result_unknown=program.is_result_unknown)
        if trace.is_full and run.exit_code is not None:
            run.doubt = "The program makes more calls than a sweep can trace. Give it less work."
        return run

    def _note_signal(self, run: Run, exit_code: int | None, *, is_result_unknown: bool) -> None:
        """Complete a run that has lasted for its whole duration. `exit_code` is None if our signal has ended it."""
        should_end_by_itself = self.baseline is not None and not self.baseline.got_signal
        is_unfinished = exit_code is None and should_end_by_itself
        if is_unfinished and run.aim is not None and run.aim.kind == "crash":
            return  # it still waits for its crashed child, so it counts as hanging, which a crash excuses
        run.exit_code = exit_code or 0  # it is normal for a service to die of SIGTERM
        run.got_signal = True
        if is_unfinished:
            run.doubt = (
                "The program ended by itself in its first run, but this run lasted until --duration ended. Pass a"
                " longer --duration, or none."
            )
        elif exit_code is None and is_result_unknown:
            run.doubt = (
                "The program gave no exit code when --duration ended. Handle SIGTERM: check your data, and exit with 0"
                " if it is right."
            )

    @property
    def _has_duration(self) -> bool:
        return self.plan.duration_s < inf

    def _polls(self, trace: Trace) -> Iterator[None]:
        """Yield at short intervals, until the run's time is over."""
        if self._has_duration:
            return self._polls_for_duration(trace)
        if self.baseline is None:
            return self._polls_without_limit()
        return self._polls_until_hang(trace, self.baseline)

    def _polls_for_duration(self, trace: Trace) -> Iterator[None]:
        """Poll for `--duration`, counted from the program's first call, so that a slow start takes nothing from it."""
        yield from _until(lambda: bool(trace.events()), self.plan.duration_s + OVERTIME_S)
        yield from _during(self.plan.duration_s)
        if trace.aim is not None and trace.aim.quiet_s:  # this run loses time while its write or error is held back
            yield from _during(HOLD_S_MAX)

    def _polls_without_limit(self) -> Iterator[None]:
        """Poll until the baseline ends, because nothing tells yet how long the program needs."""
        yield from _during(BACKOFF_S)
        self.tell("the run without faults has not ended yet; if the program is a service, give it a --duration")
        yield from _during(inf)

    def _polls_until_hang(self, trace: Trace, baseline: Run) -> Iterator[None]:
        """Poll until the run has taken so much longer than the baseline that it counts as hanging."""
        limit_s = BACKOFF_S + SLOWDOWN * baseline.took_s
        if trace.aim is not None:  # the limit begins again when a call takes the fault
            yield from _until(lambda: not trace.is_due, limit_s)
        yield from _during(limit_s)
        # A program that waits for a lock to expire, such as that of a crashed worker, does not hang.
        calls = [each for each in trace.events() if isinstance(each, Call)]
        locked_s = self.stores.locked_s(lock_names(calls, baseline))
        if 0 < locked_s <= LOCK_WAIT_S_MAX:
            yield from _during(locked_s + limit_s)


def _wait_for_held_write(trace: Trace) -> None:
    """Let the gateway finish a write that the program has not waited for. It must not reach the next run's data."""

    def has_ended() -> bool:
        return any(isinstance(each, Held) for each in trace.events())

    hit = next((each.call for each in trace.events() if isinstance(each, Hit)), None)
    if hit is not None and hit.process == ANONYMOUS and trace.aim is not None and hit.is_held_by(trace.aim.kind):
        for _ in _until(has_ended, FINAL_READS_S):
            pass


def _during(limit_s: float) -> Iterator[None]:
    return _until(lambda: False, limit_s)


def _until(is_done: Callable[[], bool], limit_s: float) -> Iterator[None]:
    """Yield at short intervals until `is_done` returns true, for at most `limit_s`."""
    polled_s = time.monotonic()
    while limit_s > 0 and not is_done():
        yield
        time.sleep(POLL_S)
        now_s = time.monotonic()
        limit_s -= min(now_s - polled_s, POLL_S_MAX)
        polled_s = now_s


def _make_current(directory: Path, trace: Trace) -> None:
    """Let the program's processes and the gateway find `trace` through the sweep's directory."""
    (directory / CURRENT).unlink(missing_ok=True)
    (directory / CURRENT).symlink_to(trace.directory)


@contextmanager
def started(
    cluster: LocalCluster,
    plan: Plan,
    interrupted: threading.Event,
    tell: Callable[[str], None],
    *,
    allows_real_calls: bool,
) -> Iterator[Runner]:
    """Start the cluster and the gateway. Raises LocalError or ConfigError."""
    random_run.prepare(plan)
    with cluster as url, ExitStack() as stack:
        directory = stack.enter_context(
            call_faults.injecting(log_of(cluster.faults), seed=0, injector=injector.__name__)
        ).directory
        _make_current(directory, Trace.create(directory, aim=None))  # the gateway connects before the first run
        variables = random_run.start_gateway(cluster, plan, stack, tell)
        if not variables and not allows_real_calls:  # without the gateway, the program would call a real sidecar
            raise LocalError(
                f"each run would repeat the real calls to Dapr's API: to accept that, pass {ALLOW_REAL_CALLS}"
            )
        recording.end(directory)  # this process's own calls must get no faults
        stores = Stores(stack.enter_context(sync.connect(url, timeout=FINAL_READS_S, connect_timeout=FINAL_READS_S)))
        stdin_copy = stack.enter_context(tempfile.TemporaryFile())
        yield Runner(cluster, plan, stores, directory, variables, stdin_copy, interrupted, tell, allows_real_calls)
