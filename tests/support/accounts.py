"""Other accounts, real and pretended, for the tests of S17."""

from __future__ import annotations

import os
import socket
from contextlib import suppress

import pytest

from kvclient.net.addressing import socket_owners
from kvclient.net.addressing.socket_owners import End
from kvnode.util.accounts import AccountCheck

UNPRIVILEGED_UID = 65534
OTHER_UID = 54321


def _has_ipv6() -> bool:
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


needs_ipv6 = pytest.mark.skipif(not _has_ipv6(), reason="needs the IPv6 loopback address")


class Pretended:
    """A check that finds the real sockets, but takes this account's for another's while `is_other_account` is set.

    Like any lookup but the kernel's, it runs in a thread.
    """

    def __init__(self) -> None:
        self.is_other_account = False
        self.lookups = 0
        self._real = socket_owners.find_lookup()
        self.check = AccountCheck(self._lookup, "the remedy")

    def _lookup(self, own: End, peer: End) -> int | None:
        assert self._real is not None
        self.lookups += 1
        owner = self._real(own, peer)
        return OTHER_UID if self.is_other_account and owner == os.geteuid() else owner
