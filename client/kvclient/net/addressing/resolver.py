"""Host name lookups for clients, nodes and tools, with at most one pending lookup for each name in a process.

A call of `getaddrinfo` cannot be cancelled, and takes tens of seconds if the name servers do not reply. A caller that
times out therefore leaves the lookup running, and the next attempt awaits the same one.

Each lookup has a daemon thread of its own. The event loop's threads are not used: uvloop runs only two lookups at a
time, so two dead names would block those of the application, and `asyncio.run` waits for its threads at the end.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
from contextlib import suppress
from typing import Any, Final

from kvclient import runtime
from kvclient.net.addressing import threads

KEEP_S_MAX: Final = 10.0
"""Addresses are reused for twice the time that their lookup took, up to this limit.

A slow result may arrive between two attempts, and must last until the second. A fast one expires almost at once.
"""


class ResolveError(OSError):
    """A lookup failed or timed out. The message is worded to follow the name of the host."""


class UnknownHost(ResolveError):
    """The name is malformed, or the name servers have replied that it has no address."""


class _Lookup:
    """One call of `getaddrinfo`, which tasks on any event loop can await."""

    def __init__(self, host: str) -> None:
        self.key = os.getpid(), host  # a forked child does not have its parent's threads
        self._host = host
        self._outcome: list[str] | Exception | None = None
        self._waiters: set[asyncio.Future[None]] = set()

    def start(self) -> None:
        try:
            threads.native("_thread", "start_new_thread")(self._run, ())
        except RuntimeError as error:  # too many threads, or the interpreter is shutting down
            self._fail(error)

    async def wait(self, timeout_s: float) -> list[str]:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)  # before the check, because the thread sets the outcome and then reads the waiters
        try:
            if self._outcome is None:
                await asyncio.wait((waiter,), timeout=timeout_s)
        finally:
            self._waiters.remove(waiter)
        if (outcome := self._outcome) is None:
            raise ResolveError(f"did not resolve within {timeout_s:g} seconds: check the name servers")
        if isinstance(outcome, Exception):
            reason = getattr(outcome, "strerror", None) or outcome
            kind = UnknownHost if _is_unknown(outcome) else ResolveError
            raise kind(f"does not resolve ({reason}): check its name") from outcome
        return outcome

    def _run(self) -> None:
        began_s = runtime.monotonic_s()
        try:
            found = threads.native("socket", "getaddrinfo")(self._host, None, type=socket.SOCK_STREAM)
        except Exception as error:  # a malformed name raises UnicodeError or ValueError
            self._fail(error)
            return
        try:
            self._finish(list(dict.fromkeys(_ip_address(info[4]) for info in found)))
            threads.native("time", "sleep")(min(2 * (runtime.monotonic_s() - began_s), KEEP_S_MAX))
        finally:
            del _lookups[self.key]

    def _fail(self, error: Exception) -> None:
        del _lookups[self.key]
        self._finish(error)

    def _finish(self, outcome: list[str] | Exception) -> None:
        self._outcome = outcome
        for waiter in self._waiters.copy():
            with suppress(RuntimeError):  # its loop is closed
                waiter.get_loop().call_soon_threadsafe(waiter.set_result, None)


_lookups: Final[dict[tuple[int, str], _Lookup]] = {}


async def resolve(host: str, timeout_s: float) -> list[str]:
    """Return the IP addresses of `host`, in order of preference. Raises ResolveError."""
    if getattr(asyncio.get_running_loop(), "connects_by_name", False):  # the simulator's loop
        return [host]
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return [host]
    new = _Lookup(host)
    if (lookup := _lookups.setdefault(new.key, new)) is new:
        lookup.start()
    return await lookup.wait(timeout_s)


def _is_unknown(error: Exception) -> bool:
    if isinstance(error, socket.gaierror):
        return error.errno in (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))
    return isinstance(error, ValueError)


def _ip_address(socket_address: tuple[Any, ...]) -> str:
    """Return the host of a socket address, with its scope if it is a link-local IPv6 address."""
    scope = socket_address[3] if len(socket_address) == 4 else 0
    return f"{socket_address[0]}%{scope}" if scope else str(socket_address[0])
