"""Tells a restart of a node from a clone of it, by checking whether its previous process still answers (R188).

The *incumbent* is the process that this node knows under a name. A *claimant* is another process with the same node id.
Their handshakes cannot tell a clone from a restart, because both raise the incarnation.

Invariant: a claimant is stopped only by the reply to a heartbeat that was sent after its HELLO had arrived. Any other
message of the incumbent may have been in transit since before a crash.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvclient.wire import codes
from kvclient.wire.handshake import Greeting
from kvnode.config import Limits
from kvnode.server.cluster.identity import Identities
from kvnode.server.cluster.timings import incumbent_wait_s
from kvnode.server.cluster.view import View
from kvnode.server.net.connection import Refusal, SocketLink
from kvnode.server.net.dialer import Dialer
from kvnode.server.net.listener import Listener
from kvnode.server.runtime import Runtime

IS_CLONE: Final = "is still running, so this data directory is a copy"
"""The words by which a clone recognizes its rejection. Nodes of 0.13 send and match them, so they must stay."""


class _Probe(NamedTuple):
    peer: int
    began_ns: int
    callback: Callable[[Refusal | None], None]


class Incumbents:
    """Delays each claimant's handshake until the incumbent has answered, or has failed to."""

    def __init__(
        self, view: View, identities: Identities, listener: Listener, dialer: Dialer, runtime: Runtime, limits: Limits
    ) -> None:
        self._view = view
        self._identities = identities
        self._listener = listener
        self._dialer = dialer
        self._runtime = runtime
        self._limits = limits
        self._probes: dict[SocketLink, _Probe] = {}
        """The running probes, by the claimant's link. A timer ends each."""

    def probe(self, link: SocketLink, callback: Callable[[Refusal | None], None]) -> None:
        """Call `callback` with a Refusal if the peer on `link` would displace a running process, or else with None."""
        hello = link.greeting
        index = link.index
        if index not in self._view.others:
            callback(None)
            return
        outbound = self._dialer.links[index]
        is_elsewhere = self._view.membership.addresses[hello["name"]] != _address(hello)
        if outbound is None:
            is_claimant = is_elsewhere and not self._identities.is_bound_process(hello)
        else:
            is_claimant = _is_other_process(outbound.greeting, hello)
        if not is_claimant:
            callback(None)
            return
        self._probes[link] = _Probe(index, int(self._runtime.clock.monotonic_s() * 1e9), callback)
        self._dialer.probe(index)
        wait_s = incumbent_wait_s(self._limits, is_linked_elsewhere=is_elsewhere and outbound is not None)
        self._runtime.timers.call_later(wait_s, partial(self._finish, link, None))

    def on_heartbeat(self, index: int, sent_ns: int) -> None:
        """Record that node `index` has answered the heartbeat that was sent at `sent_ns`."""
        for link, probe in self._probes.items():
            if probe.peer == index and sent_ns >= probe.began_ns and (outbound := self._dialer.links[index]):
                is_clone = _is_other_process(outbound.greeting, link.greeting)
                self._finish_soon(link, _refuse_clone(outbound.greeting) if is_clone else None)

    def on_unreachable(self, index: int) -> None:
        """Record that a connection to node `index` has ended or failed."""
        for link, probe in self._probes.items():
            if probe.peer == index:
                self._finish_soon(link, None)

    def check_inbound(self, fields: Greeting) -> Refusal | None:
        """Postpone a claimant while the incumbent still sends heartbeats from another address.

        This protects an incumbent that this node cannot reach. The refusal is temporary, because nothing proves that
        the heartbeats are recent.
        """
        for link in self._listener.links:
            is_alive = link.kind == "node" and link.quiet_s < 2 * self._limits.heartbeat_s
            if is_alive and _is_other_process(link.greeting, fields) and _address(link.greeting) != _address(fields):
                return Refusal(codes.BUSY, f"{_describe(link.greeting)} is still connected; stop one of the two")
        return None

    def _finish_soon(self, link: SocketLink, refusal: Refusal | None) -> None:
        """Finish a probe outside the dialer's callback, because admitting a node calls the dialer."""
        self._runtime.timers.call_soon(partial(self._finish, link, refusal))

    def _finish(self, link: SocketLink, refusal: Refusal | None) -> None:
        if (probe := self._probes.pop(link, None)) is not None and link.is_open:
            probe.callback(refusal)


def _is_other_process(one: Greeting, other: Greeting) -> bool:
    return one["node_id"] == other["node_id"] and one["process"] != other["process"]


def _address(fields: Greeting) -> tuple[str, int]:
    return fields["host"], fields["port"]


def _describe(incumbent: Greeting) -> str:
    host, port = _address(incumbent)
    return f"another process of node {incumbent['name']!r}, at {host}:{port},"


def _refuse_clone(incumbent: Greeting) -> Refusal:
    return Refusal(
        codes.IDENTITY_REJECTED,
        f"{_describe(incumbent)} {IS_CLONE}; delete the copy, and start a second cluster from a backup with"
        " `--restore` (docs/how-to/back-up.md)",
    )
