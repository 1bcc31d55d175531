"""Intercept a node's internal calls and report to the oracle what the disks alone do not reveal.

This covers the promises and acknowledgements that an acceptor sends (R9-R11), the eventual writes that it receives, the
proposals of each round, and the versions returned to eventual reads (R65). Every call is forwarded unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvclient.wire import messages as m
from kvclient.wire.integers import with_sum
from kvclient.wire.values import NO_BALLOT, body_version
from kvnode.core.membership import Epoch
from kvnode.core.model.operation import APPLIED
from kvnode.core.model.record import Entry, Record
from kvnode.core.paxos.register import visible_body
from kvnode.simulation.world import SimHost
from scripts.harness.simulator.oracle import AcceptQuorums, Oracle


class _WitnessedLink:
    """A connection wrapper that calls `on_yes` whenever a reply of type `yes` is sent."""

    __slots__ = ("_link", "_on_yes", "_yes")

    def __init__(self, link: Any, yes: type[m.Message], on_yes: Callable[[Any], None]) -> None:
        self._link, self._yes, self._on_yes = link, yes, on_yes

    def send(self, message: Any) -> bool:
        """Report the reply if it has the observed type, then send it."""
        if type(message) is self._yes:
            self._on_yes(message)
        return bool(self._link.send(message))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)


def witness(host: SimHost, oracle: Oracle) -> None:
    """Attach the oracle to the node process that has just started on `host`."""
    if not host.is_up:
        return
    table, replica = host.node._table, host.replica
    oracle.on_start(replica, host.node.registers._restart_promise, host.node.registers.floors)
    prepare, accept, remove = table[m.Prepare], table[m.Accept], table[m.Remove]

    def on_prepare(link: Any, message: m.Prepare) -> None:
        key, ballot = message.key, message.ballot
        prepare(_WitnessedLink(link, m.Promise, lambda reply: oracle.on_promised(replica, key, ballot)), message)

    def on_accept(link: Any, message: m.Accept) -> None:
        def on_yes(reply: m.Accepted) -> None:
            oracle.on_accepted(replica, message.key, message.ballot, Record(message.body, message.window))
            oracle.on_promised(replica, message.key, message.next_ballot)

        accept(_WitnessedLink(link, m.Accepted, on_yes), message)

    def on_remove(link: Any, message: m.Remove) -> None:
        key = message.key
        promised, floors = oracle.promised(replica, key), host.node.registers.floors

        def on_yes(reply: m.PurgeReply) -> None:
            if reply.outcome == m.PURGE_DONE:
                oracle.on_removed(replica, key, promised, floors.get(key[:2], NO_BALLOT))

        remove(_WitnessedLink(link, m.PurgeReply, on_yes), message)

    eventual, registers = host.node.eventual, host.node.registers
    reply_from_local = eventual._reply_from_local

    def on_local_read(request: Any, key: bytes) -> None:
        register = registers.get(key)
        version = body_version(visible_body(register.durable))
        oracle.on_local_read(replica, key, version, is_recovered=not register.needs_recovery)
        reply_from_local(request, key)

    drop = registers.drop

    def on_dropped(key: bytes) -> None:
        oracle.on_dropped(replica, key)
        drop(key)

    registers.drop = on_dropped  # type: ignore[method-assign]
    eventual._reply_from_local = on_local_read  # type: ignore[method-assign]
    _observe_proposals(host, oracle)
    _observe_rings(host, oracle)
    _observe_entries(host, oracle)
    table[m.Prepare], table[m.Accept], table[m.Remove] = on_prepare, on_accept, on_remove


def _observe_entries(host: SimHost, oracle: Oracle) -> None:
    table = host.node._table
    store, store_batch = table[m.Entry], table[m.Entries]

    def on_entry(link: Any, message: m.Entry) -> None:
        oracle.on_entry(message.key, Entry(message.entry))
        store(link, message)

    def on_entries(link: Any, message: m.Entries) -> None:
        for key, entry in zip(message.keys, message.entries, strict=True):
            oracle.on_entry(key, Entry(entry))
        store_batch(link, message)

    table[m.Entry], table[m.Entries] = on_entry, on_entries


def _observe_rings(host: SimHost, oracle: Oracle) -> None:
    epochs, view = host.node.epochs, host.node.view
    use = epochs._use

    def on_use(epoch: Epoch) -> None:
        before = view.membership
        if before.next is not None and before.number + 1 == epoch.number:
            oracle.on_ring(before.number, is_new=epoch.ring == before.next)
        use(epoch)

    epochs._use = on_use  # type: ignore[method-assign]


def _observe_proposals(host: SimHost, oracle: Oracle) -> None:
    strong, names, world = host.node.strong, host.node.view.names, host.world
    propose = strong._propose

    def replicas(members: int) -> int:
        return sum(1 << world.host(name).replica for index, name in enumerate(names) if members >> index & 1)

    def on_propose(queue: Any, round_: Any) -> None:
        applied = [result.version for result in round_.results if result.kind == APPLIED and result.version]
        versions = [with_sum(version, 0) for version in applied]  # an add's version embeds its sum (R72)
        voters = round_.voters
        sets = ((voters.members, voters.quorums.q2), (voters.joining, voters.joining_quorums.q2))
        needed = AcceptQuorums(queue.placement.epoch, [(replicas(members), count) for members, count in sets])
        oracle.on_proposed(queue.key, round_.ballot, round_.base_ballot, [*versions, round_.record.version], needed)
        propose(queue, round_)

    strong._propose = on_propose  # type: ignore[method-assign]
