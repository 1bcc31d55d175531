"""Runs the program under test below `program_watchdog`, which ends its whole process tree.

The watchdog does so as soon as its pipe is closed, so no process survives even if this one is killed.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Final

from kvclient.internal import recording
from kvnode.tools.admin import watchdog
from kvnode.tools.chaos import program_watchdog

POLL_S: Final = 0.02


class Program:
    """One run of a command."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        umask: int,
        stdout: int | None,
        stderr: int | None = None,
        stdin: int | None = None,
    ) -> None:
        """Start the command."""
        # Closing `_alive` makes the watchdog stop the command. It writes to `_doubt` if the result is then unknown.
        alive_out, self._alive = os.pipe()
        signals_out, self._signals = os.pipe()
        self._doubt, doubt_in = os.pipe()
        os.set_blocking(self._doubt, False)
        self.is_result_unknown = False
        """Whether `stop` had to kill the command, or a process that may have failed was left without its launcher."""
        for descriptor in (alive_out, signals_out, doubt_in):
            os.set_inheritable(descriptor, True)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, watchdog.BLOCKED)
        try:
            recordings = list(filter(None, environment.get(recording.VARIABLE, "").split(os.pathsep)))
            job = watchdog.Job(alive_out, signals_out, deadline_s=inf, warning_s=0, signal_mask=sorted(mask))
            arguments = [json.dumps(job), json.dumps(recordings), str(doubt_in), *command]
            line = [sys.executable, "-I", "-S", program_watchdog.__file__, *arguments]
            self._watchdog = subprocess.Popen(
                line, env=environment, close_fds=False, umask=umask, stdin=stdin, stdout=stdout, stderr=stderr
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            os.close(alive_out)
            os.close(signals_out)
            os.close(doubt_in)

    def exit_code(self) -> int | None:
        """Return the command's exit code, or None while it runs."""
        return self._watchdog.poll()

    def stop(self) -> int | None:
        """Send SIGTERM to the command and then to its descendants, and SIGKILL to those that do not end.

        Return the command's exit code, or None if that only says that SIGTERM or SIGINT has ended it. If SIGTERM has
        killed a launcher such as `npm start`, the exit code of its child counts.
        """
        os.close(self._alive)
        code = self._watchdog.wait()
        os.close(self._signals)
        with suppress(BlockingIOError):
            self.is_result_unknown = bool(os.read(self._doubt, 1))
        os.close(self._doubt)
        return None if code in program_watchdog.STOPPED else code
