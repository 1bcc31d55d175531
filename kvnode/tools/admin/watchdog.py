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

`kvnode chaos` runs its program in the same way, but without a deadline. The program gets SIGTERM before its
descendants, which it may need for a last check, and its exit code counts. A launcher such as `npm start` dies of that
signal and leaves one child, which is then treated as the program. A process that makes calls itself is no launcher.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn

FORWARDED: Final = (
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM,
)  # fmt: skip
BLOCKED: Final = (*FORWARDED, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
"""The signals that the watchdog process keeps blocked from its start, so that they cannot stop or end it."""
LOST: Final = 1
TERMINATED: Final = 128 + signal.SIGTERM
"""The exit code for a command without a lock that was stopped, unless it has chosen its own."""
STOPPED: Final = (TERMINATED, 128 + signal.SIGINT)
"""The exit codes that are no result of a stopped command. Many services handle SIGTERM as they do Ctrl-C."""
UNKNOWN: Final = "result is unknown"
"""Part of each notice about an exit code that cannot be known. No code is free to say that, so a sweep looks for it."""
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
_IS_LINUX: Final = sys.platform == "linux"
_PR_SET_CHILD_SUBREAPER: Final = 36
_PF_EXITING: Final = 0x4
# Positions in the result of `_status`; proc(5) numbers these fields 3, 4, 9 and 34.
_STATE: Final = 0
_PARENT: Final = 1
_FLAGS: Final = 6
_CAUGHT_SIGNALS: Final = 31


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
    has_lock: bool = True
    """Whether stopping the command means that its lock is lost."""
    recordings: Sequence[str] = ()
    """The directories of the recordings, which show the processes that call the cluster."""


class ProcessTree:
    """The descendants of this process, except those that existed when the object was created."""

    def __init__(self) -> None:
        if _IS_LINUX:  # orphans then become children of this process, even after `setsid` or a double fork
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
        parents = _parents()
        children = defaultdict(list)
        for process, parent in parents.items():
            children[parent].append(process)
        found: dict[int, None] = {}
        known = () if _IS_LINUX else self._known & parents.keys()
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


def _parents() -> dict[int, int]:
    """Return a dictionary that maps the id of every process on this machine to the id of its parent."""
    if not _IS_LINUX:
        import subprocess

        with subprocess.Popen(["/bin/ps", "-A", "-o", "pid=", "-o", "ppid="], stdout=subprocess.PIPE) as ps:
            rows = [line.split() for line in ps.communicate()[0].splitlines()]
        return {int(process): int(parent) for process, parent in rows if int(process) != ps.pid}
    parents = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError):  # the process may have ended
            parents[int(name)] = int(_status(int(name))[_PARENT])
    return parents


def _children() -> set[int]:
    return {process for process, parent in _parents().items() if parent == os.getpid()}


def _is_exiting_or_zombie(process: int) -> bool:
    """Return whether a process has begun to exit, and its parent has not collected its exit code. Needs /proc."""
    with suppress(OSError, IndexError):
        status = _status(process)
        # An exiting process becomes a zombie only after the kernel has freed its memory.
        return status[_STATE] == b"Z" or bool(int(status[_FLAGS]) & _PF_EXITING)
    return False


def _handles_sigterm(process: int) -> bool:
    """Return whether a process has a handler for SIGTERM. Needs /proc."""
    with suppress(OSError, IndexError):
        return bool(int(_status(process)[_CAUGHT_SIGNALS]) & (1 << (signal.SIGTERM - 1)))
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


def _status(process: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the name: the state, the parent's id, and others."""
    with open(f"/proc/{process}/stat", "rb") as stat:
        return stat.read().rpartition(b")")[2].split()


class _Watchdog:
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
        """Run the command, end any processes that it leaves behind, and return the exit code for `kvnode lock`."""
        self._wait(0)
        if self._lease_left_s() <= 0:
            if self._job.has_lock:
                _notice(f"lost the lock before {command[0]} could start; increase --ttl")
            return LOST if self._job.has_lock else TERMINATED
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
            if not _IS_LINUX and now_s() >= track_at_s:
                track_at_s = now_s() + TRACK_S
                tree.members()
        if tree.exit_codes[relay] is None:
            os.kill(relay, signal.SIGKILL)
            os.waitpid(relay, 0)
        return self._end(command, process)

    def _end(self, command: list[str], process: int) -> int:
        """End the command's processes that still run, and return the exit code."""
        tree = self._tree
        code = tree.exit_codes[process]
        if code is not None:
            self._wait_until_empty(LINGER_S, self._job.warning_s)
        goes_first = code is None and not self._job.has_lock
        orphans: set[int] = set()
        if goes_first:
            process, orphans = self._terminate_program(process)
        terminated = tree.send(signal.SIGTERM, spared=process if goes_first else 0)
        self._wait_until_empty(GRACE_S, 0)
        last_code = tree.exit_codes[process]
        may_have_failed = any(tree.exit_codes[each] not in (0, *STOPPED) for each in orphans)
        survivors = tree.kill()
        # Report last, because a write to stderr can block.
        if code is None and self._job.has_lock:
            _notice(f"lost the lock; terminated {command[0]}")
        elif last_code is None:
            _notice(f"killed {command[0]}, which still ran {2 * GRACE_S:g} s after SIGTERM; its {UNKNOWN}")
        elif may_have_failed:
            _notice(
                f"the program's {UNKNOWN}, because SIGTERM killed {command[0]}, and a process that it left may"
                " have failed; run the program directly, or with `exec`, and let it handle that signal"
            )
        elif code is not None and terminated:
            _notice(f"terminated the processes that {command[0]} left running ({terminated})")
        if survivors:
            danger = "; they now run without the lock" if self._job.has_lock else ""
            _notice(f"could not kill {survivors} of the processes of {command[0]}{danger}")
        if goes_first:
            return TERMINATED if last_code is None else last_code
        return LOST if code is None else code

    def _terminate_program(self, process: int) -> tuple[int, set[int]]:
        """Stop a command, and then the only child of each launcher that dies of the signal.

        Return the last of these processes, and its orphans if none of them can be taken for the program. Of several,
        one may fail only because another has stopped, as in `service | tee log`. A child that has already ended is
        taken for the program only if its launcher may have passed the signal on.
        """
        tree = self._tree
        descendants = {each for each in tree.members() - _children() if not _is_exiting_or_zombie(each)}
        tree.exit_codes.update(dict.fromkeys(descendants))
        clients = {each for each in (process, *descendants) if _is_client(each, self._job.recordings)}
        clients |= _gateway_callers(self._job.recordings)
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
            if not _IS_LINUX:  # only a subreaper learns the exit codes of orphans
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
        until_s = now_s() + GRACE_S
        while self._tree.exit_codes[process] is None and now_s() < until_s:
            self._wait(WAKE_S)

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
        _notice(f"cannot run {command[0]}: {error.strerror}")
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


def _notice(text: str) -> None:
    with suppress(OSError):
        os.write(2, os.fsencode(f"kvnode: {text}\n"))


def main() -> NoReturn:
    """Run the watchdog. `sys.argv` holds its parameters (a `Job` as JSON), followed by the command to run."""
    job = Job(*json.loads(sys.argv[1]))
    restore_locale()
    os.set_inheritable(job.deadlines_fd, False)
    os.set_inheritable(job.signals_fd, False)
    sys.exit(_Watchdog(job).run(sys.argv[2:]))


if __name__ == "__main__":
    main()
