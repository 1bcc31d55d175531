"""One run of `kvnode chaos`: start a cluster, run the program under faults, heal, read the keys, and check."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import kvclient
from kvclient.internal import each
from kvclient.net import credentials
from kvnode.local.embedded import LocalCluster
from kvnode.testing.history.history import History
from kvnode.testing.history.records import Entry
from kvnode.testing.history.report import HistoryReport
from kvnode.tools.chaos.program import Program
from kvnode.tools.chaos.timer import Timer

POLL_S: Final = 0.02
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


class Outcome(NamedTuple):
    """The result of a run."""

    report: HistoryReport
    exit_codes: Counter[int]
    """How often the program ended by itself with each code."""

    @property
    def has_calls(self) -> bool:
        """Whether the program has made a call that was recorded or counted."""
        recording = self.report._results.recording
        return bool(recording.entries or recording.skipped)


def run(cluster: LocalCluster, plan: Plan, interrupted: threading.Event, tell: Callable[[str], None]) -> Outcome:
    """Run the program until it ends, its time is over or `interrupted` is set. Raises LocalError or ConfigError."""
    for variable in _NOT_INHERITED:
        os.environ.pop(variable, None)
    with cluster as url:
        try:
            chaos = cluster.chaos(seed=plan.seed, kinds=plan.kinds)
        except ValueError as error:
            raise kvclient.ConfigError(str(error)) from error
        with History(calls_max=plan.calls_max) as history:
            journal = history._log.share()
            journal.claim(url.removeprefix("kvnode://").split(","))
            tell(f"started a temporary cluster at {url}; the seed is {plan.seed}")
            with ExitStack() as faults:
                timer = Timer(
                    journal,
                    cluster.faults._log,
                    plan.duration_s,
                    repeats=plan.repeats,
                    begin_faults=lambda: faults.enter_context(chaos),
                    tell=tell,
                )
                exit_codes = _supervise(plan, url, interrupted, timer, lambda: not journal.is_empty)
                if not journal.is_empty:
                    tell("healing the cluster, and checking the calls")
            names = dict.fromkeys(record.name for _, record in journal.records() if isinstance(record, Entry))
            history._log.is_auditing = True
            asyncio.run(_read_all(url, list(names)))
    return Outcome(history.check(exempt=plan.exempt), exit_codes)


def _supervise(
    plan: Plan, url: str, interrupted: threading.Event, timer: Timer, has_called: Callable[[], bool]
) -> Counter[int]:
    """Run the program once or repeatedly, and return its exit codes."""
    environment = {**os.environ, "KVNODE_URL": url}
    exit_codes: Counter[int] = Counter()

    def may_run() -> bool:
        return not interrupted.is_set() and timer.has_time(is_first_run=not exit_codes)

    while may_run():
        program = Program(plan.command, environment, plan.umask, sys.stderr.fileno() if plan.owns_stdout else None)
        try:
            while program.exit_code() is None and may_run():
                time.sleep(POLL_S)
            # Ctrl-C also reaches the program, whose reaction to it is no failure.
            if (code := program.exit_code()) is not None and not interrupted.is_set():
                exit_codes[code] += 1
        finally:
            program.stop()
        is_stopped, cannot_start = code is None, code and not has_called()
        if is_stopped or cannot_start or not plan.repeats:
            break
    return exit_codes


async def _read_all(url: str, names: Sequence[str]) -> None:
    """Read each key from all of its replicas, because most losses show only in a read."""
    async with kvclient.connect(url, connect_timeout=FINAL_READS_S) as kv:
        table = kv._pool.table

        async def read(name: str) -> None:
            store, _, key = name.partition("\0")
            await kv.store(store).get(key, consistency="strong", r=table.settings(store).replicas)

        with suppress(TimeoutError):
            async with asyncio.timeout(FINAL_READS_S):
                await each(names, read)
