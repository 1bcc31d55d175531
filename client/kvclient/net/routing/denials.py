"""Tells credentials that the nodes have denied for good from those that they may yet accept (S20).

A denial can pass: a node may have yet to load a new token, and a token file or a certificate may be about to be
replaced. So it is final only after `GRACE_S`, or at once if the node has admitted the same fixed token before. The
client keeps reconnecting in either case. A final denial only makes its errors not `retryable`.

The clients of a process share this knowledge, because a program may call `connect` again for each retry.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import Final

from kvclient import runtime
from kvclient.errors import AccessDenied, NotConnected
from kvclient.net.addressing.addresses import Address
from kvclient.net.addressing.credentials import Credentials

GRACE_S: Final = 60.0
RECORDS_MAX: Final = 1024
"""How many pairs of an address and credentials a process remembers. A forgotten pair gets a new grace period."""


@dataclass(slots=True)
class _Record:
    """How one node has answered one client identity."""

    was_admitted: bool = False
    denied_since_s: float = inf


@lru_cache(maxsize=RECORDS_MAX)
def _record(_address: Address, _identity: int) -> _Record:
    return _Record()


class Denials:
    """The nodes' answers to one client's credentials."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._final: dict[Address, BaseException | None] = {}
        """The final denial of each address that has been tried, or None."""

    def note(self, address: Address, failure: NotConnected | None) -> None:
        """Record the result of a connection attempt; `failure` is None on success."""
        denial = failure and failure.__cause__
        self._final[address] = None
        if failure is not None and not isinstance(denial, AccessDenied):
            return
        token = self._credentials.token
        # A new token in a file starts a new grace period.
        record = _record(address, hash((self._credentials.cert, token if isinstance(token, str) else token.read())))
        if failure is None:
            record.was_admitted = True
            record.denied_since_s = inf
            return
        now_s = runtime.monotonic_s()
        record.denied_since_s = min(record.denied_since_s, now_s)
        is_revoked = record.was_admitted and isinstance(token, str) and bool(token)
        if is_revoked or now_s - record.denied_since_s >= GRACE_S:
            self._final[address] = denial

    def forget(self, address: Address) -> None:
        """Forget the address of a node that has left the cluster."""
        self._final.pop(address, None)

    @property
    def final(self) -> BaseException | None:
        """The AccessDenied of a node, if most addresses deny the client for good. One node's file may be outdated."""
        denials = [denial for denial in self._final.values() if denial is not None]
        return denials[0] if 2 * len(denials) > len(self._final) else None
