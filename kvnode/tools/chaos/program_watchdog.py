"""The watchdog of `kvnode chaos`, which stops a program so that the program's exit code counts.

It runs like the watchdog of `kvnode lock`, but without a deadline. The program gets SIGTERM before its descendants,
which it may need for a last check. A launcher such as `npm start` dies of that signal and leaves one child, which is
then treated as the program. A process that makes calls itself, through a client or the gateway, is no launcher.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

if TYPE_CHECKING or __package__:
    from kvnode.tools.admin import watchdog
else:  # as a script it starts without site-packages, so it cannot import the package `kvnode`
    sys.path.append(os.path.join(os.path.dirname(os.path.dirname(__file__)), "admin"))
    import watchdog

TERMINATED: Final = 128 + signal.SIGTERM
"""The exit code for a program that was stopped, unless it has chosen its own."""
STOPPED: Final = (TERMINATED, 128 + signal.SIGINT)
"""The exit codes that are no result of a stopped program. Many services handle SIGTERM as they do Ctrl-C."""
_PF_EXITING: Final = 0x4
# Positions in the result of `process_status`; proc(5) numbers these fields 3, 9 and 34.
_STATE: Final = 0
_FLAGS: Final = 6
_CAUGHT_SIGNALS: Final = 31


class ProgramWatchdog(watchdog.Watchdog):
    """The policy of `kvnode chaos`: the program gets SIGTERM first, and its exit code is the result."""

    def __init__(self, job: watchdog.Job, recordings: Sequence[str], doubt_fd: int) -> None:
        """`recordings` are the directories of the recordings, which show the processes that call the cluster.

        The pipe `doubt_fd` gets a byte if the program's result cannot be known, because no exit code is free for that.
        """
        super().__init__(job)
        self._recordings = recordings
        self._doubt_fd = doubt_fd
        os.set_inheritable(doubt_fd, False)

    def _skip(self, name: str) -> int:
        return TERMINATED

    def _stop(self, name: str, process: int) -> int:
        tree = self._tree
        program, orphans = self._terminate_program(process)
        tree.send(signal.SIGTERM, spared=program)
        self._wait_until_empty(watchdog.GRACE_S, 0)
        code = tree.exit_codes[program]
        may_have_failed = any(tree.exit_codes[each] not in (0, *STOPPED) for each in orphans)
        survivors = tree.kill()
        if code is None or may_have_failed:
            with suppress(BrokenPipeError):  # `kvnode chaos` has been killed
                os.write(self._doubt_fd, b"?")
        if code is None:
            watchdog.notice(
                f"killed {name}, which still ran {2 * watchdog.GRACE_S:g} s after SIGTERM; its result is unknown"
            )
        elif may_have_failed:
            watchdog.notice(
                f"the program's result is unknown, because SIGTERM killed {name}, and a process that it left may"
                " have failed; run the program directly, or with `exec`, and let it handle that signal"
            )
        self._report_survivors(name, survivors)
        return TERMINATED if code is None else code

    def _terminate_program(self, process: int) -> tuple[int, set[int]]:
        """Stop a command, and then the only child of each launcher that dies of the signal.

        Return the last of these processes, and its orphans if none of them can be taken for the program. Of several,
        one may fail only because another has stopped, as in `service | tee log`. A child that has already ended is
        taken for the program only if its launcher may have passed the signal on.
        """
        tree = self._tree
        descendants = {each for each in tree.members() - _children() if not _is_exiting_or_zombie(each)}
        tree.exit_codes.update(dict.fromkeys(descendants))
        clients = {each for each in (process, *descendants) if _is_client(each, self._recordings)}
        clients |= _gateway_callers(self._recordings)
        with_handler = set(filter(_handles_sigterm, (process, *descendants)))  # /proc forgets a reaped process
        can_respond = with_handler | clients  # a client may use `sigwait`, which /proc does not show
        may_have_responded = False
        while True:
            # A launcher with a handler may pass the signal on, so that its child exits before the watchdog signals it.
            if process in with_handler and descendants & can_respond:
                may_have_responded = True
            self._terminate(process)
            if tree.exit_codes[process] != TERMINATED:
                return process, set()
            if not watchdog.IS_LINUX:  # only a subreaper learns the exit codes of orphans
                return process, descendants.intersection(tree.members())
            reaped = {each for each in descendants if tree.exit_codes[each] is not None}
            orphans = (descendants & _children()) | reaped
            descendants -= orphans
            # A launcher may have passed the signal on to another launcher, as npm does to its shell.
            orphans = {each for each in orphans if tree.exit_codes[each] != TERMINATED}
            if not may_have_responded:
                # A script's current step, such as `grep -q`, may just have ended by itself. Its code is no result.
                ended = {each for each in orphans if each in reaped or _is_exiting_or_zombie(each)}
                orphans -= ended - can_respond
                if orphans & ended:  # either such a step, or a service that has noticed its launcher's death
                    return process, orphans
            if len(orphans) != 1 or process in clients:  # a service's child may fail only because it is left alone
                return process, orphans
            [process] = orphans

    def _terminate(self, process: int) -> None:
        """Send SIGTERM to one child, and give it time to end."""
        if self._tree.exit_codes[process] is not None:
            return
        with suppress(PermissionError):
            os.kill(process, signal.SIGTERM)
        until_s = watchdog.now_s() + watchdog.GRACE_S
        while self._tree.exit_codes[process] is None and watchdog.now_s() < until_s:
            self._wait(watchdog.WAKE_S)


def _children() -> set[int]:
    return {process for process, parent in watchdog.parent_ids().items() if parent == os.getpid()}


def _is_exiting_or_zombie(process: int) -> bool:
    """Return whether a process has begun to exit, and its parent has not collected its exit code. Needs /proc."""
    with suppress(OSError, IndexError):
        status = watchdog.process_status(process)
        # An exiting process becomes a zombie only after the kernel has freed its memory.
        return status[_STATE] == b"Z" or bool(int(status[_FLAGS]) & _PF_EXITING)
    return False


def _handles_sigterm(process: int) -> bool:
    """Return whether a process has a handler for SIGTERM. Needs /proc."""
    with suppress(OSError, IndexError):
        return bool(int(watchdog.process_status(process)[_CAUGHT_SIGNALS]) & (1 << (signal.SIGTERM - 1)))
    return False


def _is_client(process: int, recordings: Sequence[str]) -> bool:
    """Return whether a running process has a recorded client, and so has mapped its journal. Needs /proc."""
    with suppress(OSError), open(f"/proc/{process}/maps", "rb") as file:
        mapped = os.fsdecode(file.read())
        return any(os.path.realpath(directory) in mapped for directory in recordings)
    return False


def _gateway_callers(recordings: Sequence[str]) -> set[int]:
    """Return the processes that a recorded gateway has noted in its journal."""
    callers: set[int] = set()
    for directory in recordings:
        with suppress(OSError, ValueError), open(os.path.join(directory, "callers"), "rb") as file:
            callers.update(map(int, file.read().split()))
    return callers


def main() -> NoReturn:
    """Run the watchdog. `sys.argv` holds the arguments of `ProgramWatchdog` as JSON, and then the command to run."""
    _, job, recordings, doubt_fd, *command = sys.argv
    sys.exit(ProgramWatchdog(watchdog.take_job(job), json.loads(recordings), int(doubt_fd)).run(command))


if __name__ == "__main__":
    main()
