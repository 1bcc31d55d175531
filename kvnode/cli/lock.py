"""`kvnode lock`: runs a command while this process holds a lock, as `flock` does on one machine.

Decides: what becomes of the command when the lock is lost, or when this process is told to end.  Leaves to others: the
lock (`kvclient.locks`).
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
"""What a command has to end when the lock is lost: nobody else gets it for twice `max_offset_ms`."""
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
    """Run COMMAND while holding the lock NAME, which one at a time can: `kvnode lock nightly -- ./backup.sh`.

    The exit code is that of COMMAND, or 4 if others held the lock for longer than --wait.  If the lock is lost, COMMAND
    is ended, and the exit code is 1.  KVNODE_LOCK_TOKEN tells COMMAND its token, which is greater than that of each
    holder before: what it writes elsewhere can be guarded with that.
    """
    holder = value or f"{socket.gethostname()}:{os.getpid()}"

    async def work(store: Store) -> int:
        async with store.lock(name, ttl=ttl, wait=wait, value=holder) as lease:
            return await _run(command, lease)

    sys.exit(cluster.use(work, writes=True))


async def _run(command: tuple[str, ...], lease: Lease) -> int:
    """Run a command until it ends or the lock is lost; return its exit code."""
    process = await asyncio.create_subprocess_exec(*command, env={**os.environ, TOKEN_VARIABLE: str(lease.token)})
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, partial(_send_signal, process.terminate))
    loop.add_signal_handler(signal.SIGINT, lambda: None)  # Ctrl-C is for the command, which hears it, too
    ended, lost = asyncio.ensure_future(process.wait()), asyncio.ensure_future(_wait_until_lost(lease))
    try:
        await asyncio.wait((ended, lost), return_when=asyncio.FIRST_COMPLETED)
        if ended.done():
            code = ended.result()
            return code if code >= 0 else 128 - code  # as shells tell of a signal
        output.notice(f"lost the lock; terminating {command[0]}")
        return LOST
    finally:
        lost.cancel()
        await _stop(process, ended)


async def _wait_until_lost(lease: Lease) -> None:
    await lease.lost


async def _stop(process: Process, ended: asyncio.Future[int]) -> None:
    """End a command: it is asked to, and then made to."""
    for end in (process.terminate, process.kill):
        if not ended.done():
            _send_signal(end)
            await asyncio.wait((ended,), timeout=GRACE_S)


def _send_signal(end: Callable[[], None]) -> None:
    with suppress(ProcessLookupError):  # it has just ended
        end()
