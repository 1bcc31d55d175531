"""`kvnode lock`: run a command while holding a distributed lock, like `flock` on a single machine.

The command is terminated if the lock is lost or this process receives SIGTERM.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from asyncio.subprocess import Process
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from kvnode.admin import output
from kvnode.cli import base
from kvnode.cli.options import ClusterOptions, store_options

if TYPE_CHECKING:
    from kvclient import Lease, Store

TTL_S: Final = 10.0
GRACE_S: Final = 0.5
"""Time that the command gets to exit after the lock is lost. No other client can acquire it for twice
`max_offset_ms`.
"""
LOST: Final = 1
TOKEN_VARIABLE: Final = "KVNODE_LOCK_TOKEN"


@base.command(short_help="Run a command while holding a lock.")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND...")
@store_options
@click.option(
    "--ttl",
    type=float,
    metavar="SECONDS",
    default=TTL_S,
    show_default=True,
    help="Lease duration: a holder that cannot renew the lock loses it after this time.",
)
@click.option(
    "--wait", type=float, metavar="SECONDS", help="How long to wait for the lock; 0 tries once. Default: no limit."
)
@click.option("--value", help="Holder name shown by `kvnode watch NAME`. Default: host name and pid.")
def lock(
    name: str, command: tuple[str, ...], cluster: ClusterOptions, ttl: float, wait: float | None, value: str | None
) -> None:
    """Run COMMAND while holding the exclusive lock NAME: `kvnode lock nightly -- ./backup.sh`.

    The exit code is that of COMMAND, or 4 if the lock was not acquired within --wait. If the lock is lost, COMMAND is
    terminated and the exit code is 1.

    COMMAND receives a fencing token in KVNODE_LOCK_TOKEN. The token is greater than that of every earlier holder, so
    other systems can use it to reject writes from a stale holder.
    """
    holder = value or f"{socket.gethostname()}:{os.getpid()}"

    async def work(store: Store) -> int:
        async with store.lock(name, ttl=ttl, wait=wait, value=holder) as lease:
            return await _run(command, lease)

    sys.exit(cluster.use(work, writes=True))


async def _run(command: tuple[str, ...], lease: Lease) -> int:
    """Run a command until it exits or the lock is lost, and return the exit code."""
    process = await asyncio.create_subprocess_exec(*command, env={**os.environ, TOKEN_VARIABLE: str(lease.token)})
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, partial(_send_signal, process.terminate))
    loop.add_signal_handler(signal.SIGINT, lambda: None)  # the command receives Ctrl-C too, and handles it
    ended, lost = asyncio.ensure_future(process.wait()), asyncio.ensure_future(_wait_until_lost(lease))
    try:
        await asyncio.wait((ended, lost), return_when=asyncio.FIRST_COMPLETED)
        if ended.done():
            code = ended.result()
            return code if code >= 0 else 128 - code  # the shell convention for death by signal
        output.notice(f"lost the lock; terminating {command[0]}")
        return LOST
    finally:
        lost.cancel()
        await _stop(process, ended)


async def _wait_until_lost(lease: Lease) -> None:
    await lease.lost


async def _stop(process: Process, ended: asyncio.Future[int]) -> None:
    """Stop a process with SIGTERM, then with SIGKILL if it has not exited within `GRACE_S`."""
    for end in (process.terminate, process.kill):
        if not ended.done():
            _send_signal(end)
            await asyncio.wait((ended,), timeout=GRACE_S)


def _send_signal(end: Callable[[], None]) -> None:
    with suppress(ProcessLookupError):  # the process has just exited
        end()
