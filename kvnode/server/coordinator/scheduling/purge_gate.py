"""Hold the writes that make work for the purge, while it cannot keep up with them (R230).

These are deletes, writes with a TTL, and writes to a store that evicts. They wait in one queue for each tenant, and
start as the purge advances. `core.purge_pace` decides when. Other writes and all reads pass.

A key is purged by its primary, but any replica may coordinate its write, and clients avoid a node that makes them wait.
A primary that holds writers therefore tells its peers, which then hold the writes of its keys too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvclient.wire import codes
from kvclient.wire.client_messages import CHECK_ETAG
from kvclient.wire.values import body_expires_ms, body_is_absent
from kvnode.config import Limits
from kvnode.core.paxos.register import visible_body
from kvnode.core.purge_pace import Credit, PurgePace
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.request import WEIGHED_BYTES, Request
from kvnode.server.coordinator.scheduling.backlog import SHARE_MAX, Rounds
from kvnode.server.coordinator.scheduling.tenant_queues import TenantQueues
from kvnode.server.coordinator.scheduling.window import AnyWrite, wait_ends_s
from kvnode.server.coordinator.validation import Step, steps_of
from kvnode.server.replica.register_cache import Registers

_REPORT_LASTS_S: Final = 0.25
_TEXT: Final = (
    "keys expire or are deleted faster than the nodes can purge them; retry later, and write fewer such keys or add"
    " nodes"
)


class _Line:
    """The writes that wait for the purge of one node."""

    def __init__(self, credit: Credit) -> None:
        self.credit = credit
        self.held_until_s = 0.0
        """When that node's latest report ends, if it is a peer."""
        self.waiting: TenantQueues[tuple[float, int, Callable[[], None]]] = TenantQueues()
        """Each request with the end of its wait, its number of keys for the purge, and the function that starts it."""


class PurgeGate:
    """The writes that wait at this node for its own purge, or for that of their key's primary."""

    def __init__(self, rpcs: RpcTable, registers: Registers, rounds: Rounds, limits: Limits) -> None:
        self.pace = PurgePace(limits.purge_keys_max, rpcs.batcher.now_s())
        self.is_closed = False
        """Whether writes must ask `admit`."""
        self._rpcs = rpcs
        self._registers = registers
        self._rounds = rounds
        self._limits = limits
        # Waiting writes count as requests and bytes in flight, and must leave room for the others.
        self._waiting_max = max(1, limits.requests_in_flight_max // 8)
        self._bytes_max = limits.outbox_bytes_max // 8
        self._own = _Line(self.pace.credit)
        self._by_primary: dict[int, _Line] = {}
        """The lines of the peers that report `PurgeBehind`."""
        self._started_keys = 0
        """The keys of the writes that have started since the last tick. The pace counts a key only at its commit."""
        self._is_armed = False

    def admit(self, request: Request, write: AnyWrite, resume: Callable[[], None]) -> bool:
        """Return whether `write` may start. If not, it is rejected, or `resume` is called later.

        Raises BadField or BadName.
        """
        line = self._by_primary.get(self._rpcs.peers.view.of(write.name).owners[0], self._own)
        if not self._holds(line):
            return True
        has_etag = isinstance(write, m.Mutate) and write.check == CHECK_ETAG
        keys = len({step.name for step in steps_of(write) if self._makes_work(step, has_etag)})
        if not keys:
            return True
        until_s = wait_ends_s(self._rpcs, self._limits, request)
        if until_s > self._rpcs.batcher.now_s() and self._make_room(line, request, len(write.content)):
            request.weigh(write.content)
            line.waiting.add(request, (until_s, keys, resume))
        else:
            request.fail(codes.OVERLOADED, _TEXT)
        return False

    def _makes_work(self, step: Step, has_etag: bool) -> bool:
        placement = self._rpcs.peers.view.of(step.name)
        if not (step.action == m.DELETE or step.ttl_ms) and placement.store.when_full != "evict":
            return False
        body = visible_body(self._registers.known(placement.prefix + step.name))
        if not body_is_absent(body):
            # The purge would get a value with a TTL anyway, so the renewal of a lock or a session never waits.
            return not body_expires_ms(body)
        if has_etag:  # it creates no key, and may renew a lock that this replica has missed
            return False
        return not (body and step.action == m.DELETE)  # the retry of an applied delete must learn its outcome

    def _make_room(self, line: _Line, request: Request, size_bytes: int) -> bool:
        fits = size_bytes <= WEIGHED_BYTES or request.statistics.value_bytes_in_flight < self._bytes_max
        has_room = fits and sum(each.waiting.count for each in self._lines()) < self._waiting_max
        return has_room or line.waiting.displace(request.link, _TEXT)

    def on_behind(self, link: Link, report: m.PurgeBehind) -> None:
        """Hold the writes of a peer's keys, and start this node's share of those that its steps have paid for."""
        line = self._by_primary.setdefault(link.index, _Line(Credit()))
        line.held_until_s = self._rpcs.batcher.now_s() + _REPORT_LASTS_S
        line.credit.earn(report.steps / max(1, len(self._rpcs.peers.view.others)))
        self.follow_pace()

    def _lines(self) -> list[_Line]:
        return [self._own, *self._by_primary.values()]

    def _has_room(self, line: _Line) -> bool:
        if line is self._own:
            return self.pace.admits(self._started_keys)
        return self._rpcs.batcher.now_s() >= line.held_until_s

    def _holds(self, line: _Line) -> bool:
        return line.waiting.count > 0 or not self._has_room(line)

    def _can_advance(self, line: _Line) -> bool:
        return line.waiting.count > 0 and (self._has_room(line) or line.credit.is_enough)

    def follow_pace(self) -> None:
        """Open or close the gate, and schedule the start of the writes for which a purge has made room."""
        self.is_closed = bool(self._by_primary) or self._holds(self._own)
        if self.is_closed and not self._is_armed and any(self._can_advance(line) for line in self._lines()):
            self._is_armed = True
            self._rpcs.pause(self._resume_together, 0.0)

    def _resume_together(self) -> None:
        self._is_armed = False
        if not self._rpcs.is_stopped:
            self._rounds.start_together(self._resume)
            self.follow_pace()

    def _resume(self) -> None:
        left = int(SHARE_MAX)
        for line in self._lines():
            while left and self._can_advance(line) and (taken := line.waiting.take()) is not None:
                _until_s, keys, resume = taken[1]
                if not self._has_room(line):
                    line.credit.spend(keys)
                if line is self._own:
                    self._started_keys += keys
                left -= 1
                resume()

    def tick(self, now_s: float) -> None:
        """Reject the writes whose wait has ended, start those that may, and tell the peers if the purge holds any."""
        steps = self.pace.steps
        self.pace.steps = 0
        self._started_keys = 0
        if not self.is_closed:
            return
        for line in self._lines():
            line.waiting.reject(lambda waiting: waiting[0] <= now_s, _TEXT)
        self._by_primary = {index: each for index, each in self._by_primary.items() if self._holds(each)}
        self.pace.advance(now_s)  # the purge does not do this while the node drains
        if self._holds(self._own):
            peers = self._rpcs.peers
            peers.send(peers.view.others, m.PurgeBehind(steps))
        self.follow_pace()
