"""Admit a loopback connection only if it comes from this process's own account, or from root (S17).

This is PostgreSQL's peer authentication, over TCP. A connection whose owner cannot be found is refused, except under
WSL, where it comes from Windows.
"""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from kvclient.net.addressing import socket_owners
from kvclient.net.addressing.socket_owners import CLOSED, End, Lookup, parse_end
from kvnode.util.system import is_wsl

USERS_REMEDY: Final = 'set [security] clients = "users", and give each program a user (docs/how-to/secure.md)'
CANNOT_TELL: Final = (
    "this system cannot tell which account a connection comes from, so every account on this machine can read and"
    f" change all data; if you share the machine, {USERS_REMEDY}"
)
"""The warning for a start at which `AccountCheck.for_this_system` returns None."""
CALLER_GONE: Final = "the caller closed the connection before its account was checked; wait for the response"
"""The refusal of a caller that may have been of any account, such as the owner's client after a timeout."""
WAITING_MAX: Final = 8192
"""Maximum number of checks that wait for a slow lookup. Further connections are refused."""
_ROOT: Final = 0

Address = tuple[str, int]


class AccountCheck:
    """Decides which connections a server admits."""

    def __init__(self, lookup: Lookup, remedy: str, *, admits_windows: bool = False) -> None:
        """Create a check. `remedy` ends each refusal, and says how to share the server with other accounts."""
        self._lookup = lookup
        self._remedy = remedy
        self._admits_windows = admits_windows
        self._own = os.geteuid()
        self._thread = None if lookup is socket_owners.ask_kernel else ThreadPoolExecutor(1, "accounts")
        """Runs a lookup whose time grows with the machine's sockets or processes, and would block the event loop."""
        self._waiting: set[asyncio.Future[str]] = set()

    @classmethod
    def for_this_system(cls, remedy: str = USERS_REMEDY) -> AccountCheck | None:
        """Return a check, or None if this system cannot tell the account of any connection, as WSL 1 cannot."""
        lookup = socket_owners.find_lookup()
        return None if lookup is None else cls(lookup, remedy, admits_windows=is_wsl())

    def refusal(self, caller: Address | None, server: Address | None) -> asyncio.Future[str]:
        """Return a future with the reason to refuse the connection from `caller` to `server`, or with "" to admit it.

        On Linux, the future is usually done already. An address is None if the connection has been reset.
        """
        loop = asyncio.get_running_loop()
        if self._thread is not None and len(self._waiting) < WAITING_MAX:
            future = loop.run_in_executor(self._thread, self._decide, caller, server)
            self._waiting.add(future)
            future.add_done_callback(self._waiting.discard)
            return future
        future = loop.create_future()
        if self._thread is None:
            future.set_result(self._decide(caller, server))
        else:
            future.set_result(f"{WAITING_MAX} connections are waiting for the check of their account; try again")
        return future

    def _decide(self, caller: Address | None, server: Address | None) -> str:
        if caller is None or server is None:
            return CALLER_GONE
        try:
            return self._decide_by_owner(parse_end(*caller[:2]), parse_end(*server[:2]))
        except OSError as error:
            return f"cannot check which account this connection comes from: {error.strerror or error}; try again"

    def _decide_by_owner(self, caller: End, server: End) -> str:
        owner = self._lookup(caller, server)
        if owner in (self._own, _ROOT):
            return ""
        # A reset removes the sockets of both ends, but the requests that were sent before it can still be read.
        was_reset = owner is None and self._lookup(server, caller) is None
        if owner == CLOSED or was_reset:
            return CALLER_GONE
        # In WSL's mirrored mode, a Windows program has no socket in Linux. In its NAT mode, root relays the connection.
        if owner is None and self._admits_windows:
            return ""
        return (
            f"this connection comes from {'an unknown account' if owner is None else f'user id {owner}'}, but a local"
            f" cluster admits only the account that runs it (user id {self._own}); connect as that account, or"
            f" {self._remedy}"
        )
