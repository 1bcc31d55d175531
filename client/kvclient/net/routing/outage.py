"""Tracks for how long, and why, a client has had no usable node: the circuit breaker behind `fail_fast_after`.

The client keeps reconnecting in the background, so the breaker needs no trial calls. It closes with the first usable
connection.
"""

from __future__ import annotations

from math import inf

from kvclient.errors import KvError, NotConnected
from kvclient.net.addressing.addresses import Address
from kvclient.net.routing.denials import Denials
from kvclient.state.stalls import Stalls


class Outage:
    """The current outage of one client, if there is one. Times are those of the client's event loop."""

    def __init__(self, fail_fast_after_s: float = inf) -> None:
        self.fail_fast_after_s = fail_fast_after_s
        self.failures: dict[Address, NotConnected] = {}
        """The error of each address whose latest connection attempt has failed."""
        self.stalls: Stalls | None = None
        """The stalls of the client's event loop, once it has begun to connect."""
        self.denials: Denials | None = None
        """How the nodes have answered the client's credentials, once it has begun to connect."""
        self._since_s = inf

    def begin(self, since_s: float) -> None:
        """Record that no node has been usable since `since_s`, unless the outage began earlier."""
        self._since_s = min(self._since_s, since_s)

    def end(self) -> None:
        """Record that a node is usable."""
        self._since_s = inf

    def wait_left_s(self, now_s: float) -> float:
        """Return how much longer a call may wait for a node. Raises NotConnected if calls must fail at once."""
        left_s = self._since_s + self.fail_fast_after_s - now_s
        if left_s <= 0:
            raise self.fail_fast_error()
        return left_s

    def fail_fast_error(self) -> NotConnected:
        """Return the error for a call that fails because of `fail_fast_after`."""
        after_s = self.fail_fast_after_s
        return self._error(f"no node has been reachable for fail_fast_after={after_s:g} seconds, so calls fail at once")

    def timeout_error(self) -> NotConnected:
        """Return the error for a call whose timeout has expired while it waited for a node."""
        return self._error("not connected to any node")

    def describe_failures(self) -> str:
        """Return why the latest connection attempts have failed, or "" if none has."""
        return "; ".join(str(failure) for failure in self.failures.values())

    def mark_if_denied[E: KvError](self, error: E) -> E:
        """Return the `error` of a call that has reached no node. It is not retryable if the client is locked out."""
        if self.denials is not None and (denial := self.denials.final) is not None:
            error.retryable = False
            error.__cause__ = denial
        return error

    def _error(self, text: str) -> NotConnected:
        stall = "" if self.stalls is None else self.stalls.describe()
        reasons = "; ".join(reason for reason in (self.describe_failures(), stall) if reason)
        return self.mark_if_denied(NotConnected(f"{text}: {reasons or 'check that the cluster is running'}"))
