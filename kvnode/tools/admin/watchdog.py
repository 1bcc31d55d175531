"""The process that runs the command of `kvnode lock`, and ends its whole process tree before the lease expires.

    kvnode lock       renews the lease, and writes each new deadline to a pipe
      watchdog        this script; in its own process group, so that it outlives a signal to the job's group
        COMMAND       in the original process group, with the original terminal, files and signal settings
        relay         in the original process group; passes on signals that were sent only to `kvnode lock`

The watchdog needs no help to meet a deadline, so `kvnode lock` may be killed or stopped at any time. Deadlines are
`now_s` values. The script uses only the standard library, so that it starts quickly.

If the lease is not renewed, the command gets SIGTERM when 30% of the TTL is left (at most 6 s), and SIGKILL at 10% (at
most 1 s). `kvnode lock` passes on HUP, INT, QUIT, TERM, USR1, USR2 and ALRM. It exits as a shell would: with 128 + N
after signal N, 127 if the command is not found, and 126 if it cannot be started.

`Watchdog` supervises the processes, and a subclass decides how to stop a command that still runs. `LockWatchdog` does
that for `kvnode lock`; `kvnode.tools.chaos.program_watchdog` has the policy of `kvnode chaos`.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn

FORWARDED: Final = (
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM,
)  # fmt: skip
BLOCKED: Final = (*FORWARDED, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
"""The signals that the watchdog process keeps blocked from its start, so that they cannot stop or end it."""
LOST: Final = 1
NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
LINGER_S: Final = 0.5
"""Time for processes that outlive the command to end by themselves, such as a `tee` that is flushing its output."""
GRACE_S: Final = 5.0
"""Seconds between SIGTERM and SIGKILL for the command's processes. SIGKILL comes sooner if the lock expires first."""
KILL_S: Final = 5.0
"""Seconds after which the watchdog gives up sending SIGKILL to the command's processes.

The limit is needed because a process can survive SIGKILL if it belongs to another user or is stuck in the kernel.
"""
POLL_S: Final = 0.01
WAKE_S: Final = 0.1
"""Longest sleep before the lock's deadline is checked again.

It is short because a sleep's timeout does not count the time during which the machine is suspended.
"""
TRACK_S: Final = 1.0
"""Seconds between listings of the command's processes, on systems other than Linux.

On those systems the watchdog cannot adopt orphans as a subreaper, so it must find each process before its parent exits.
"""
IS_LINUX: Final = sys.platform == "linux"
_PR_SET_CHILD_SUBREAPER: Final = 36
_PARENT: Final = 1
"""The position of the parent's id in the result of `process_status`."""


def now_s() -> float:
    """Return the seconds on a monotonic clock that keeps running while the machine is suspended.

    The client uses the same clock for a lock's deadline (`Lease.lost.at_s`).
    """
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic()


def restore_locale() -> None:
    """Undo the change to LC_CTYPE that Python makes when it starts in the C locale (PEP 538). Needs /proc."""
    with suppress(OSError), open("/proc/self/environ", "rb") as file:
        original = dict(entry.partition(b"=")[::2] for entry in file.read().split(b"\0"))
        os.environb.pop(b"LC_CTYPE", None)
        if b"LC_CTYPE" in original:
            os.environb[b"LC_CTYPE"] = original[b"LC_CTYPE"]


class Job(NamedTuple):
    """The parameters that `kvnode lock` passes to the watchdog process, as JSON in its first command-line argument."""

    deadlines_fd: int
    """The read end of a pipe that carries the deadlines by which the locked command must end, one per line.

    `kvnode lock` writes a new deadline whenever it renews the lock. End of file means that the command must stop now.
    """
    signals_fd: int
    """The read end of a pipe to which `kvnode lock` writes the number of each signal that it receives, as one byte."""
    deadline_s: float
    warning_s: float
    """Seconds before the lock's deadline at which the watchdog sends SIGTERM to the command's processes."""
    signal_mask: list[int]


class ProcessTree:
    """The descendants of this process, except those that existed when the object was created."""

    def __init__(self) -> None:
        if IS_LINUX:  # orphans then become children of this process, even after `setsid` or a double fork
            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        self.exit_codes: dict[int, int | None] = {}
        """Maps the id of each tracked child process to its exit code, or to None while it runs.

        To track a child, the caller adds its id with the value None. `reap` fills in the code.
        """
        self._known: AbstractSet[int] = set()
        self._foreign: AbstractSet[int] = set()
        self._foreign = self.members()
        self._known = set()

    def members(self) -> AbstractSet[int]:
        """Return the ids of all processes in the tree.

        Iteration yields parents before their children, and tracked children before orphans. Set operations lose that
        order.

        Except on Linux, a process whose parent has exited is found only if an earlier call saw it.
        """
        parents = parent_ids()
        children = defaultdict(list)
        for process, parent in parents.items():
            children[parent].append(process)
        found: dict[int, None] = {}
        known = () if IS_LINUX else self._known & parents.keys()
        roots = [*children[os.getpid()], *(each for each in known if parents[each] not in known)]
        todo = sorted(roots, key=lambda root: root in self.exit_codes)  # the last is visited first
        while todo:
            process = todo.pop()
            if process not in found and process not in self._foreign:
                found[process] = None
                todo += children[process]
        self._known = found.keys()
        return self._known

    def reap(self) -> None:
        """Reap the child processes that have exited, without blocking, and update `exit_codes`."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] in self.exit_codes:
                    code = os.waitstatus_to_exitcode(ended[1])
                    self.exit_codes[ended[0]] = code if code >= 0 else 128 - code  # as a shell reports a signal

    def send(self, number: int, spared: int = 0) -> int:
        """Send signal `number` to every process in the tree except `spared`, and return how many there were.

        Parents are signalled first. Otherwise a shell could see its child exit, and continue.
        """
        self.reap()
        members = [each for each in self.members() if each != spared]
        for process in members:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(process, number)
        return len(members)

    def kill(self) -> int:
        """Kill every process in the tree, repeatedly because they may fork meanwhile. Return how many survived."""
        until_s = now_s() + KILL_S
        while (count := self.send(signal.SIGKILL)) and now_s() < until_s:
            time.sleep(POLL_S)
        return count


def parent_ids() -> dict[int, int]:
    """Return a dictionary that maps the id of every process on this machine to the id of its parent."""
    if not IS_LINUX:
        import subprocess

        with subprocess.Popen(["/bin/ps", "-A", "-o", "pid=", "-o", "ppid="], stdout=subprocess.PIPE) as ps:
            rows = [line.split() for line in ps.communicate()[0].splitlines()]
        return {int(process): int(parent) for process, parent in rows if int(process) != ps.pid}
    parents = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError):  # the process may have ended
            parents[int(name)] = int(process_status(int(name))[_PARENT])
    return parents


def process_status(process: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the name: the state, the parent's id, and others."""
    with open(f"/proc/{process}/stat", "rb") as stat:
        return stat.read().rpartition(b")")[2].split()


class Watchdog(ABC):
    """Runs a command until it ends or its time is over, and leaves none of its processes behind."""

    survivors_warning = ""
    """The end of the notice about processes that SIGKILL has not ended."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._tree = ProcessTree()
        self._deadline_s = job.deadline_s
        self._is_renewed = True
        """True while `kvnode lock` can still extend the deadline; False once it has closed its pipe or died."""
        self._child_ended, wakeup = os.pipe()
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGCHLD,))

    def run(self, command: list[str]) -> int:
        """Run the command, end any processes that it leaves behind, and return the exit code."""
        self._wait(0)
        if self._lease_left_s() <= 0:
            return self._skip(command[0])
        tree = self._tree
        if not (process := os.fork()):
            _execute(command, self._job.signal_mask)
        if not (relay := os.fork()):
            _relay(self._job.signals_fd, process)
        tree.exit_codes = {process: None, relay: None}
        with suppress(OSError):
            os.setpgid(0, 0)
        track_at_s = 0.0
        while tree.exit_codes[process] is None and (left_s := self._lease_left_s()) > 0:
            self._wait(min(left_s, WAKE_S))
            if not IS_LINUX and now_s() >= track_at_s:
                track_at_s = now_s() + TRACK_S
                tree.members()
        if tree.exit_codes[relay] is None:
            os.kill(relay, signal.SIGKILL)
            os.waitpid(relay, 0)
        if (code := tree.exit_codes[process]) is None:
            return self._stop(command[0], process)
        self._end_remaining_processes(command[0])
        return code

    @abstractmethod
    def _skip(self, name: str) -> int:
        """Return the exit code for the command `name`, whose time was over before it could start."""

    @abstractmethod
    def _stop(self, name: str, process: int) -> int:
        """End the command `name`, whose time is over, and all of its processes. Return the exit code.

        Notices must come after the last signal, because a write to stderr can block.
        """

    def _end_remaining_processes(self, name: str) -> None:
        """End the processes that have outlived the command."""
        self._wait_until_empty(LINGER_S, self._job.warning_s)
        terminated = self._tree.send(signal.SIGTERM)
        self._wait_until_empty(GRACE_S, 0)
        survivors = self._tree.kill()
        if terminated:
            notice(f"terminated the processes that {name} left running ({terminated})")
        self._report_survivors(name, survivors)

    def _report_survivors(self, name: str, count: int) -> None:
        if count:
            notice(f"could not kill {count} of the processes of {name}{self.survivors_warning}")

    def _lease_left_s(self) -> float:
        """Return the seconds until the command's process tree must get SIGTERM."""
        return self._deadline_s - self._job.warning_s - now_s() if self._is_renewed else 0

    def _wait_until_empty(self, limit_s: float, before_deadline_s: float) -> None:
        until_s = now_s() + limit_s
        while now_s() < min(until_s, self._deadline_s - before_deadline_s) and self._tree.members():
            self._wait(POLL_S)

    def _wait(self, timeout_s: float) -> None:
        """Wait until a child process exits or `kvnode lock` sends a new deadline, for at most `timeout_s`."""
        deadlines = self._job.deadlines_fd
        ready, _, _ = select.select([self._child_ended, *([deadlines] if self._is_renewed else [])], [], [], timeout_s)
        if self._child_ended in ready:
            os.read(self._child_ended, 4096)
        if deadlines in ready:
            if lines := os.read(deadlines, 1 << 20).split():  # empties the pipe, so it ends with a whole line
                self._deadline_s = float(lines[-1])
            else:
                self._is_renewed = False
        self._tree.reap()


class LockWatchdog(Watchdog):
    """The policy of `kvnode lock`: once the lock is lost, all processes get SIGTERM together, and the run fails."""

    survivors_warning = "; they now run without the lock"

    def _skip(self, name: str) -> int:
        notice(f"lost the lock before {name} could start; increase --ttl")
        return LOST

    def _stop(self, name: str, process: int) -> int:
        self._tree.send(signal.SIGTERM)
        self._wait_until_empty(GRACE_S, 0)
        survivors = self._tree.kill()
        notice(f"lost the lock; terminated {name}")
        self._report_survivors(name, survivors)
        return LOST


def _execute(command: list[str], signal_mask: list[int]) -> NoReturn:
    """Replace this process with `command`.

    First undo the changes that Python and the watchdog have made to the signal handlers and the signal mask.
    """
    code = NOT_EXECUTABLE
    try:
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT):
            if number != signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
        # Unlike os.execvp, the C function runs a script that has no "#!" line with the shell.
        arguments = (ctypes.c_char_p * (len(command) + 1))(*map(os.fsencode, command), None)
        ctypes.CDLL(None, use_errno=True).execvp(arguments[0], arguments)
        error = OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        notice(f"cannot run {command[0]}: {error.strerror}")
    finally:
        os._exit(code)


def _relay(signals_fd: int, process: int) -> NoReturn:
    """Forward the signals that `kvnode lock` receives to `process`, except those that also reached it directly.

    `kvnode lock` writes the number of each signal to `signals_fd`. A signal to the whole process group, such as Ctrl-C,
    reaches `process` directly and must not be sent twice. This function runs in the same process group, so it
    recognizes such a signal by finding it among its own pending signals.
    """
    try:
        while received := os.read(signals_fd, 1):
            if received[0] in signal.sigpending():
                signal.sigwait(received)
            else:
                os.kill(process, received[0])
    finally:
        os._exit(0)


def notice(text: str) -> None:
    """Write a line to stderr, if that is possible."""
    with suppress(OSError):
        os.write(2, os.fsencode(f"kvnode: {text}\n"))


def take_job(argument: str) -> Job:
    """Parse a `Job` from JSON, and keep its pipes and Python's locale from the command."""
    job = Job(*json.loads(argument))
    restore_locale()
    os.set_inheritable(job.deadlines_fd, False)
    os.set_inheritable(job.signals_fd, False)
    return job


def main() -> NoReturn:
    """Run the watchdog. `sys.argv` holds its parameters (a `Job` as JSON), followed by the command to run."""
    sys.exit(LockWatchdog(take_job(sys.argv[1])).run(sys.argv[2:]))


if __name__ == "__main__":
    main()
