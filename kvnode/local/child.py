"""One supervised process of a local cluster: a node or the gateway.

The process counts as serving once it prints a line on stdout that says so. Signals go to this process alone. None is
sent after the process has been reaped, because its id may have been reused.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

from kvnode.local import statefile
from kvnode.local.statefile import LocalError, NodeState
from kvnode.util import files, logs

LOG_LINES = 5

Reporter = Callable[[str], None]
Phase = Literal["starting", "serving", "waiting", "paused", "stopping", "down"]
"""The state of a child process.

"waiting" means that the node waits for `kvnode join` or `kvnode replace` to admit it to the cluster.
"""


class Child:
    """A named, restartable child process ("n1", "gateway") and its log file."""

    def __init__(self, name: str, title: str, address: str, directory: Path) -> None:
        """Describe a process without starting it. Its log file goes under the data directory `directory`.

        `name` identifies it in commands ("n1"), and `title` in messages ("node n1").
        """
        self.name = name
        self.title = title
        self.address = address
        self.log = directory / statefile.LOGS / f"{name}.log"
        self.phase: Phase = "down"
        self.settled = asyncio.Event()
        """An event that is set when the process's startup ends.

        The process is then serving, is waiting to be admitted to the cluster, or has exited.
        """
        self.gone = asyncio.Event()
        """Set while no process is running."""
        self.gone.set()
        self._process: asyncio.subprocess.Process | None = None
        self._start_time = ""
        self._log_offset = 0

    @property
    def pid(self) -> int:
        """The process id, or 0 if the process is not running."""
        return self._process.pid if self._process is not None and self._process.returncode is None else 0

    @property
    def has_started(self) -> bool:
        """Whether the process is running and past startup.

        False while it is starting, awaiting admission to the cluster, or down; the end of its log then explains why.
        """
        return self.phase not in ("starting", "waiting", "down")

    def stats(self) -> NodeState:
        """Return this process's status (address, process id, phase and log path) for the supervisor's state file."""
        pid = self.pid
        return NodeState(self.name, self.address, pid, self._start_time if pid else "", self.phase, str(self.log))

    async def start(self, command: list[str], variables: Mapping[str, str]) -> None:
        """Start the process with extra environment variables, appending its stderr to the log."""
        with files.open_own(self.log, append=True) as log:
            self._log_offset = log.tell()
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env={**os.environ, **variables},
                start_new_session=True,
            )
        self._start_time = statefile.process_started(self._process.pid) or ""
        self.phase = "starting"
        self.settled.clear()
        self.gone.clear()

    async def watch(self, report: Reporter, changed: Callable[[], None]) -> None:
        """Track the process's phase until it exits.

        The callback `changed` is called on each change of phase. `report` receives a message if the exit is unexpected.
        """
        process = self._process
        assert process is not None
        async for phase in self._announced(process):
            if self.phase in ("starting", "waiting"):
                self.phase = phase
            self.settled.set()
            changed()
        code = await process.wait()
        is_expected = self.phase == "stopping"
        self.phase = "down"
        self.settled.set()
        self.gone.set()
        changed()
        if not is_expected:
            report(self.exit_message(process.pid, code))

    async def _announced(self, process: asyncio.subprocess.Process) -> AsyncIterator[Phase]:
        """Yield the phases that the process announces on stdout (`logs.announce`), until it is serving or exits."""
        assert process.stdout is not None
        async for line in process.stdout:
            if line.startswith(logs.readiness_line(self.name, logs.SERVES, "").encode()):
                yield "serving"
                return
            if line.startswith(logs.readiness_line(self.name, logs.WAITS, "").encode()):
                yield "waiting"

    def log_tail(self) -> str:
        """Return the last log lines of the current or most recent process, indented for use in a message."""
        lines = statefile.tail(self.log, LOG_LINES, self._log_offset)
        return "".join(f"\n  {self.name}| {logs.parse_message(line)}" for line in lines)

    def exit_message(self, pid: int, code: int) -> str:
        """Return the message for a process that exited or was killed unexpectedly."""
        if code < 0:
            how = f"was killed by {signal.Signals(-code).name}"
        else:
            how = f"exited with code {code}, see {self.log}{self.log_tail()}"
        return f"{self.title} (pid {pid}) {how}"

    def send(self, number: signal.Signals) -> int:
        """Send a signal and return the process id. Raises LocalError if the process is not running."""
        if self._process is None or not self.pid:
            raise LocalError(f"{self.title} is not running; start it with `kvnode restart {self.name}`")
        with suppress(ProcessLookupError):  # it has just died, which `watch` will report
            self._process.send_signal(number)
        return self._process.pid

    async def stop(self, grace_s: float, report: Reporter) -> None:
        """Send SIGTERM so that the process drains and exits, and kill it if it is still running after `grace_s`."""
        if self._process is None or not self.pid:
            return
        self.phase = "stopping"
        self.send(signal.SIGTERM)
        with suppress(LocalError):
            self.send(signal.SIGCONT)  # a paused process cannot handle SIGTERM
        try:
            await asyncio.wait_for(self._process.wait(), grace_s)
        except TimeoutError:
            report(f"{self.title} (pid {self._process.pid}) did not stop in {grace_s:g} s and was killed")
            await self.kill()

    async def kill(self) -> None:
        """Kill the process and wait for it to exit."""
        process = self._process
        if process is not None and process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
