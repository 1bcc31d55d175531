"""`kvnode lock`: run a command while holding a distributed lock, like `flock` on a single machine.

This process holds the lease. `kvnode.tools.admin.watchdog` runs the command in a process of its own, and ends the
command's process tree before the lease expires.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import click

from kvclient import InvalidRequest, KvError, LockLost
from kvnode.tools.admin import output
from kvnode.tools.cli import base
from kvnode.tools.cli.options import ClusterOptions, Duration, store_options

if TYPE_CHECKING:
    from kvclient import Lease, Store

TTL_S: Final = 10.0
WARNING_S_MAX: Final = 5.0
"""Maximum seconds between SIGTERM and SIGKILL for a command whose lock is about to expire.

The interval is a fifth of the lock's TTL, up to this limit.
"""
MARGIN_S_MAX: Final = 1.0
"""Maximum seconds between killing the command of `kvnode lock` and the expiry of its lease.

The margin is a tenth of the lock's TTL, up to this limit.
"""
GRACE_S: Final = 0.5
"""Seconds that the command of `kvnode lock` gets to exit if the lock is lost unexpectedly.

That happens, for example, when another client changes the lock's key.
"""
POLL_S_MAX: Final = 0.1
TOKEN_VARIABLE: Final = "KVNODE_LOCK_TOKEN"
HELD_VARIABLE: Final = "KVNODE_LOCKS_HELD"
"""Environment variable that lists the locks held by enclosing `kvnode lock` commands, separated by spaces.

Each entry is a short hash that identifies one acquisition (see `_acquisition_id`).
"""


@base.command(short_help="Run a command while holding a lock.")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND...")
@store_options
@click.option(
    "--ttl",
    type=Duration(),
    metavar="SECONDS",
    default=TTL_S,
    show_default=True,
    help="Lease duration: a holder that cannot renew the lock loses it after this time.",
)
@click.option(
    "--wait", type=Duration(), metavar="SECONDS", help="How long to wait for the lock; 0 tries once. Default: no limit."
)
@click.option("--value", help="Holder name shown by `kvnode watch NAME`. Default: host name and pid.")
def lock(
    name: str, command: tuple[str, ...], cluster: ClusterOptions, ttl: float, wait: float | None, value: str | None
) -> None:
    """Run COMMAND while holding the exclusive lock NAME: `kvnode lock nightly -- ./backup.sh`.

    The exit code is that of COMMAND, or 4 if the lock was not acquired within --wait. Waiters are served in order of
    arrival, and keep waiting during an outage of the cluster. If no node answers at the start, connecting is retried
    for the time in --wait (at most an hour). Without --wait, that time is --timeout, or 5 seconds by default.

    COMMAND and all processes that it starts are terminated before the lease expires, even if this process is killed.
    The exit code is then 1. Processes that are still running when COMMAND exits are terminated too.

    COMMAND receives a fencing token in KVNODE_LOCK_TOKEN. The token is greater than that of every earlier holder, so
    other systems can use it to reject writes from a stale holder.
    """
    from kvnode.tools.admin.watchdog import LOST, restore_locale

    restore_locale()
    holder = value or f"{socket.gethostname()}:{os.getpid()}"
    umask = click.get_current_context().obj

    async def work(store: Store) -> int:
        enclosing = os.environ.get(HELD_VARIABLE, "").split()
        if wait is None and enclosing:
            await _check_not_nested(store, name, enclosing)
        signals = _Signals()
        try:
            async with store.lock(name, ttl=ttl, wait=wait, value=holder) as lease:
                held = " ".join((*enclosing, _acquisition_id(store, name, lease.token, holder)))
                environment = {**os.environ, TOKEN_VARIABLE: str(lease.token), HELD_VARIABLE: held}
                return await _run_under_watchdog(command, environment, umask, lease, ttl, signals)
        except asyncio.CancelledError:
            return 128 + signals.received
        except LockLost:  # the command has ended before a renewal could find that out
            output.notice(f"the lock {name!r:.80} was lost while {command[0]} ran, so another holder may have run too")
            return LOST

    connect_wait_s = wait if wait is None or wait > 0 else 0
    sys.exit(cluster.use(work, writes=True, wait_s=connect_wait_s))


def _acquisition_id(store: Store, name: str, token: object, holder: object) -> str:
    """Return a short hash that identifies one acquisition of a lock."""
    return sha256(json.dumps([store.name, name, token, holder]).encode()).hexdigest()[:16]


async def _check_not_nested(store: Store, name: str, enclosing: list[str]) -> None:
    """Raise InvalidRequest if an enclosing `kvnode lock` command already holds the lock `name`.

    Waiting for the lock would then deadlock. `enclosing` identifies the locks that the enclosing commands hold.
    """
    try:
        item = await store.get(name, consistency="strong")
    except KvError:  # `Store.lock` reports the error, or outwaits it
        return
    record = item.value if item is not None and item.is_json else None
    if (
        isinstance(record, dict)
        and _acquisition_id(store, name, record.get("token"), record.get("holder")) in enclosing
    ):
        raise InvalidRequest(
            f"the lock {name!r:.80} is held by the `kvnode lock` that runs this command, so waiting for it would"
            " deadlock: locks are not reentrant, so remove the inner `kvnode lock`"
        )


class _Signals:
    """The signal handlers of `kvnode lock`.

    Before the user's command starts, a signal cancels the current task. Afterwards it is forwarded to the watchdog, the
    helper process that runs the command.
    """

    def __init__(self) -> None:
        from kvnode.tools.admin.watchdog import FORWARDED

        self.received = 0
        """The number of the last signal, or 0."""
        self.pipe: int | None = None
        """The pipe to the watchdog, once that runs."""
        self._task = asyncio.current_task()
        loop = asyncio.get_running_loop()
        for number in FORWARDED:
            if signal.getsignal(number) != signal.SIG_IGN:  # the command must inherit that, as under `nohup`
                loop.add_signal_handler(number, self._handle, number)

    def _handle(self, number: int) -> None:
        self.received = number
        if self.pipe is not None:
            _send(self.pipe, bytes([number]))
        elif self._task is not None:
            self._task.cancel()


async def _run_under_watchdog(
    command: tuple[str, ...],
    environment: dict[str, str],
    umask: int | None,
    lease: Lease,
    ttl_s: float,
    signals: _Signals,
) -> int:
    """Run the command under a watchdog until its process tree has ended, and return the exit code."""
    from kvnode.tools.admin import watchdog as lock_watchdog

    def deadline_s() -> float:
        return lease.lost.at_s - min(MARGIN_S_MAX, ttl_s / 10)

    tree = lock_watchdog.ProcessTree()
    deadlines_out, deadlines_in = _pipe()
    signals_out, signals.pipe = _pipe()
    sent_s = deadline_s()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, lock_watchdog.BLOCKED)
    try:
        job = lock_watchdog.Job(deadlines_out, signals_out, sent_s, min(WARNING_S_MAX, ttl_s / 5), sorted(mask))
        line = [sys.executable, "-I", "-S", lock_watchdog.__file__, json.dumps(job), *command]
        watchdog = subprocess.Popen(line, env=environment, close_fds=False, umask=-1 if umask is None else umask)  # noqa: ASYNC220
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(deadlines_out)
        os.close(signals_out)
    ended = asyncio.ensure_future(asyncio.to_thread(watchdog.wait))
    try:
        while not ended.done() and not lease.lost:
            _send(deadlines_in, b"%f\n" % (sent_s := deadline_s()))
            await asyncio.wait((ended,), timeout=min(POLL_S_MAX, ttl_s / 20))
        lost_s = deadline_s() if lease.lost.at_s else sent_s  # 0 means that the lock's key was changed
        _send(deadlines_in, b"%f\n" % min(lost_s, lock_watchdog.now_s() + GRACE_S))
    finally:
        os.close(deadlines_in)
    code = await ended
    tree.kill()  # has work only if the watchdog has died
    if code < 0:
        output.notice(f"the watchdog was killed by signal {-code}; terminated {command[0]}")
        return lock_watchdog.LOST
    return code


def _pipe() -> tuple[int, int]:
    """Return a pipe whose read end the watchdog inherits, and whose write end never blocks."""
    read, write = os.pipe()
    os.set_inheritable(read, True)
    os.set_blocking(write, False)
    return read, write


def _send(pipe: int, message: bytes) -> None:
    with suppress(BrokenPipeError, BlockingIOError):  # the watchdog has ended or is stopped
        os.write(pipe, message)
