"""One process of a local cluster, a node or the gateway: started, watched to its end, signalled and stopped.

Decides: when a process counts as serving (it says so on stdout), and the sentence about one that ended.  Leaves to
others: which processes there are and what becomes of them (`supervisor`).

Invariants: only this process is ever signalled, and never after it was reaped.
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
"""Waiting: to be let in, `kvnode join` or `kvnode replace` does that."""


class Child:
    """A process by its name ("n1", "gateway"): its log and its current incarnation, if any."""

    def __init__(self, name: str, title: str, address: str, directory: Path) -> None:
        """`title` is how sentences call it: "node n1"."""
        self.name = name
        self.title = title
        self.address = address
        self.log = directory / statefile.LOGS / f"{name}.log"
        self.phase: Phase = "down"
        self.settled = asyncio.Event()
        """Set once the current process serves, waits to be let in, or has gone."""
        self.gone = asyncio.Event()
        """Set while there is no process."""
        self.gone.set()
        self._process: asyncio.subprocess.Process | None = None
        self._started = ""
        self._log_from = 0

    @property
    def pid(self) -> int:
        """The process id, 0 if it does not run."""
        return self._process.pid if self._process is not None and self._process.returncode is None else 0

    @property
    def has_started(self) -> bool:
        """False while it starts or waits, and when it is down: then its last words tell why."""
        return self.phase not in ("starting", "waiting", "down")

    def stats(self) -> NodeState:
        """Return what the state file says of this process."""
        pid = self.pid
        return NodeState(self.name, self.address, pid, self._started if pid else "", self.phase, str(self.log))

    async def start(self, command: list[str], variables: Mapping[str, str]) -> None:
        """Start the process with more environment variables; what it says on stderr is appended to the log."""
        with files.open_own(self.log, append=True) as log:
            self._log_from = log.tell()
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env={**os.environ, **variables},
                start_new_session=True,
            )
        self._started = statefile.process_started(self._process.pid) or ""
        self.phase = "starting"
        self.settled.clear()
        self.gone.clear()

    async def watch(self, report: Reporter, changed: Callable[[], None]) -> None:
        """Follow the current process to its end and say what becomes of it."""
        process = self._process
        assert process is not None
        async for phase in self._announced(process):
            self.phase = phase if self.phase in ("starting", "waiting") else self.phase
            self.settled.set()
            changed()
        code = await process.wait()
        expected, self.phase = self.phase == "stopping", "down"
        self.settled.set()
        self.gone.set()
        changed()
        if not expected:
            report(self.exit_message(process.pid, code))

    async def _announced(self, process: asyncio.subprocess.Process) -> AsyncIterator[Phase]:
        """Yield what a process says of itself (`logs.announce`), until it serves or ends."""
        assert process.stdout is not None
        async for line in process.stdout:
            if line.startswith(f"kvnode {self.name} serves ".encode()):
                yield "serving"
                return
            if line.startswith(f"kvnode {self.name} waits ".encode()):
                yield "waiting"

    def log_tail(self) -> str:
        """Return the last lines that the current or last process wrote to the log."""
        lines = statefile.tail(self.log, LOG_LINES, self._log_from)
        return "".join(f"\n  {self.name}| {logs.parse_message(line)}" for line in lines)

    def exit_message(self, pid: int, code: int) -> str:
        """Return the sentence about a process that ended by itself or was killed by somebody."""
        if code < 0:
            how = f"was killed by {signal.Signals(-code).name}"
        else:
            how = f"exited with code {code}, see {self.log}{self.log_tail()}"
        return f"{self.title} (pid {pid}) {how}"

    def send(self, number: signal.Signals) -> int:
        """Send a signal and return the process id.  Raises LocalError if it does not run."""
        if self._process is None or not self.pid:
            raise LocalError(f"{self.title} is not running; start it with `kvnode restart {self.name}`")
        with suppress(ProcessLookupError):  # it died a moment ago: the watcher will say so
            self._process.send_signal(number)
        return self._process.pid

    async def stop(self, grace_s: float, report: Reporter) -> None:
        """Ask the process to drain and stop; kill it after `grace_s`."""
        if self._process is None or not self.pid:
            return
        self.phase = "stopping"
        self.send(signal.SIGTERM)
        with suppress(LocalError):
            self.send(signal.SIGCONT)  # a paused process takes no other signal
        try:
            await asyncio.wait_for(self._process.wait(), grace_s)
        except TimeoutError:
            report(f"{self.title} (pid {self._process.pid}) did not stop in {grace_s:g} s and was killed")
            await self.kill()

    async def kill(self) -> None:
        """Kill the process and wait until it is gone."""
        process = self._process
        if process is not None and process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
