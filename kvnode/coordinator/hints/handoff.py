"""Hinted hand-off: what a replica may have missed is noted on disk here, and sent when the replica is back (R32).

Decides: what makes a hint, when hints are paid, and what becomes of one that cannot be.  Leaves to others: the ledger
(`core.hints`), what was sent of late (`unconfirmed`), what the receiver makes of it (`replica`: R12, R29, R37), pace
(the repair budget).

A hint arises when an entry, a proposal or a mark is sent, and an owner is not connected or under suspicion; when an
owner falls silent, is lost, or refuses, for all that it has not vouched for (`unconfirmed`); and at a node that is no
replica, which keeps a whole entry for each owner (w="any").

A hint counts for nothing: not for a strong operation, not for an eventual one with a number (R28).  It is paid with
what this node holds when it is sent, and only with what is committed and the overlay over it, never with a proposal
(R13): while one is undecided the hint waits.  So a deleted or purged key is never brought back by one.

The row of a hint (`hint_rows`) is put before the row of what is owed, into the same group or an earlier one.  So it is
on disk when the write is acknowledged, and costs no sync.

Hints go in batches, one batch at a time to each node: the target takes it in one turn of its loop, writes it in one
group and answers once; then, after what its budget and ours ask for, comes the next.  So neither side is ever held for
more than about a millisecond, and a target whose disk or loop is busy slows the sender by being late.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

from kvclient.wire import messages as m
from kvnode.cluster.peers import TICK_S, Link
from kvnode.cluster.repair_budget import RepairBudget
from kvnode.cluster.rpc import NoReply, Rpc, RpcTable, Steps
from kvnode.config import Limits
from kvnode.coordinator.hints.store import HintStore
from kvnode.coordinator.hints.unacked import Unconfirmed
from kvnode.core.hint_queue import HINT_BYTES, EnqueueResult, Hint, HintQueue, HintQueues
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry, entry_version
from kvnode.core.rate_limiter import DEFICIT_MAX_S
from kvnode.replica.acceptor import make_repair_record
from kvnode.replica.register_cache import Registers
from kvnode.runtime import Runtime
from kvnode.storage.engine import Engine

BATCH_HINTS: Final = 32
"""Hints sent together: some half a millisecond of work at either side."""
_BATCH_BYTES: Final = 32 * 1024
_ANSWER_S: Final = 30.0
"""How long an answer is waited for: the other may have had no room for it in its outbox."""
_LOOKED_AT_MAX: Final = 64
"""Hints looked at for one batch: some may have to wait, or stand for nothing any more."""
_CLAIMS_MAX: Final = 256
"""Generations of recent keys that wait to be looked through."""
_CLAIMED_TOGETHER: Final = 256
"""Keys looked at in one sweep: a millisecond."""
_REFUSED_S: Final = 0.25
"""How often it is looked up at most what was refused: before the next heartbeat vouches for it."""
_LATER_S: Final = 1.0
"""How long a node that refused a hint for now is sent no others."""


class Hints:
    """The hints of one node."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        engine: Engine,
        budget: RepairBudget,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = peers = rpcs.peers
        self._view = view = peers.view
        self._registers = registers
        self._budget = budget
        self._clock = runtime.clock
        self._age_ms = round(limits.hint_age_s * 1000)
        self.is_on = limits.hint_bytes_max > 0
        self.queues = HintQueues(view.others, limits.hint_bytes_max, limits.hints_max)
        self.unconfirmed = Unconfirmed(limits.hints_max)
        self._rows = HintStore(view.names, engine)
        self._claims: deque[tuple[int, Iterator[tuple[bytes, int]]]] = deque()
        self._losses: defaultdict[int, int] = defaultdict(int)
        self._doubted = 0
        self._refusing = 0
        """Nodes, as bits, that have refused something for its ring."""
        self._ask_s = 0.0
        """When it is next looked up what that may have been."""
        self._paid: set[int] = set()
        """Nodes that are being sent what they are owed."""
        self._payable = 0
        self._told: dict[int, tuple[int, bool]] = {}
        """Whether each node was told, on its present link, that it is owed something."""
        if self.is_on:
            self._rows.begin_loading()

    def on_epoch(self) -> None:
        """Keep a ledger for everybody."""
        for index in self._view.others:
            self.queues.by_node.setdefault(index, HintQueue())

    # -- hints arise

    def on_send(self, key: bytes, members: int) -> None:
        """Hear that something under `key` is about to be sent to its owners (bits); call before its row is put."""
        missing = members & (~self._peers.up | self._peers.degraded)
        self.unconfirmed.keys[key] = members & ~missing  # who is owed it need not be asked whether it has arrived
        if missing:
            self.note(key, missing)

    def note(self, key: bytes, missing: int) -> None:
        """Note that these nodes (bits) may lack what is, or is about to be, under `key`; call before its row is put."""
        missing &= ~self._view.local_bit
        if not self.is_on:
            return
        now_ms = self._clock.wall_ms()
        while missing:
            target = (missing & -missing).bit_length() - 1
            missing &= missing - 1
            if self.queues.enqueue(target, key, now_ms) is EnqueueResult.NEW:
                self._rows.put(target, key, now_ms)

    def keep(self, key: bytes, owners: tuple[int, ...], entry: Entry, *, sync: bool, then: Callable[[], None]) -> bool:
        """Keep a new entry for owners none of which can be reached; `then` runs once it is durable.

        Returns False, and keeps nothing, if there is no room.
        """
        if not self.is_on:
            return False
        now_ms, version = self._clock.wall_ms(), entry_version(entry)
        rows = [t for t in owners if self.queues.enqueue(t, key, now_ms, version, len(entry)) is EnqueueResult.NEW]
        for target in rows:
            self._rows.put(target, key, now_ms, entry, sync=sync, callback=then if target == rows[-1] else None)
        return bool(rows)

    # -- what is heard of the others

    def on_heartbeat(self, index: int, sent_s: float) -> None:
        """Node `index` has answered a heartbeat: what was sent before it has arrived, unless a link was lost meanwhile;
        what was on that is claimed first."""
        if self._peers.nodes[index].losses == self._losses[index]:
            self.unconfirmed.vouch(index, sent_s)

    def on_refused(self, link: Link, refused: m.Refused) -> None:
        """A node could not take something: it is owed what it may have missed, and whoever waits for it is told."""
        if refused.code == m.STALE_EPOCH and not refused.number:  # an entry for which nobody waits
            self._refusing |= 1 << link.index
        if refused.code in ("overloaded", "clock-skew"):
            self._peers.on_refusal(link.index, self._clock.monotonic_s())
            if link.index == self._view.local:
                self._registers.has_missed = True  # it cannot owe itself
        self._rpcs.on_reply(link, refused)

    def tick(self, now_s: float) -> None:
        """Note new hints of nodes that were lost, give up old ones, and pay what can be paid."""
        peers = self._peers
        if not self.is_on:
            self.unconfirmed.keys.clear()
            self._payable = peers.up
            self._tell_debts()
            return
        self._rows.load(self.queues, self._registers.is_row_key, self._redirect)
        missing = peers.degraded & ~self._doubted
        if self._refusing and now_s >= self._ask_s:
            missing, self._refusing, self._ask_s = missing | self._refusing, 0, now_s + _REFUSED_S
        for target in self.queues.by_node:
            losses = peers.nodes[target].losses
            if losses != self._losses[target] or missing >> target & 1:
                self._losses[target] = losses
                self._claim(target, now_s)
        self._doubted = peers.degraded
        self.unconfirmed.tick(now_s, peers.up & ~self._view.local_bit)
        self._look_through_claims()
        self._payable = peers.up & ~peers.degraded
        for target, _ in self._claims:  # what is paid before it is claimed would be owed, and sent, twice
            self._payable &= ~(1 << target)
        for target, ledger in self.queues.by_node.items():
            if ledger.waiting:
                self._expire(target, ledger)
                if target not in self._view.others and self._view.is_active:
                    self._gather(target, ledger)
            if target not in self._paid and self._may_pay(target):
                self._paid.add(target)
                rpc = self._rpcs.begin()
                rpc.run(self._pay(rpc, target))
        self._tell_debts()

    def _tell_debts(self) -> None:
        """Tell who is back whether it lacks something, and when it does not any more: a restarted node asks before it
        uses a key until then (R65)."""
        if self._rows.is_loading:
            return
        for target, ledger in self.queues.by_node.items():
            peer = self._peers.nodes[target]
            told, link = (peer.losses, ledger.missing > 0), peer.link
            if link is None or not self._payable >> target & 1 or self._told.get(target) == told:
                continue
            if link.send(m.PendingHints(ledger.missing)):
                self._told[target] = told

    def on_compared(self, target: int) -> None:
        """Hear that a node holds what this one holds, whatever hints were given up."""
        self.queues.by_node[target].mark_repaired()

    def _claim(self, target: int, now_s: float) -> None:
        """Owe a node what was sent of late and it has not vouched for, a little at a time."""
        self.unconfirmed.close(now_s)
        for keys in self.unconfirmed.unvouched(target):
            if len(self._claims) < _CLAIMS_MAX:
                self._claims.append((target, iter(keys.items())))
            else:
                self.queues.by_node[target].dropped += len(keys)

    def _look_through_claims(self) -> None:
        left = _CLAIMED_TOGETHER
        while self._claims and left:
            target, keys = self._claims[0]
            some = list(islice(keys, left))
            for key, members in some:
                if members >> target & 1:
                    self.note(key, 1 << target)
            if len(some) < left:
                self._claims.popleft()
            left -= len(some)

    # -- hints end

    def _expire(self, target: int, ledger: HintQueue) -> None:
        before_ms = self._clock.wall_ms() - self._age_ms
        for _ in range(_CLAIMED_TOGETHER):
            key = ledger.take_expired(before_ms)
            if key is None:
                return
            self._rows.remove(target, key)

    def _may_pay(self, target: int) -> bool:
        is_payable = self._view.is_active and self._payable >> target & 1
        return bool(is_payable and self.queues.by_node[target].waiting)

    def _pay(self, rpc: Rpc, target: int) -> Steps:
        """Send a node what it is owed, a batch at a time, for as long as it can be paid."""
        ledger = self.queues.by_node[target]
        while self._may_pay(target):
            rpc.epoch = self._view.epoch  # what is sent was looked up just before
            wait_s = self._budget.wait_s()
            if wait_s <= 0.0:
                records, size_bytes = self._gather(target, ledger)
                if not records:
                    break
                fields = [field for record in records for field in record]
                if rpc.send((target,), self._clock.monotonic_s() + _ANSWER_S, m.Hints, fields):
                    self._budget.charge(size_bytes, len(records))
                _, answer = yield
                wait_s = self._on_reply(target, [key for key, *_ in records], answer)
            if wait_s > 0.0:
                yield wait_s
        self._paid.discard(target)

    def _on_reply(self, target: int, keys: list[bytes], answer: m.Message | NoReply) -> float:
        """Take what became of each hint of a batch, and return how long to wait before the next.  Without an answer, or
        with a refusal, all of them wait again."""
        ledger = self.queues.by_node[target]
        if not isinstance(answer, m.HintsReply) or len(answer.outcomes) != len(keys) or answer.wait_ms < 0:
            for key in reversed(keys):
                ledger.requeue(key, first=True)
            if isinstance(answer, m.HintsReply):
                self._paid.discard(target)
                text = f"{len(answer.outcomes)} outcomes, and {answer.wait_ms} ms to wait, for {len(keys)} hints"
                raise m.MessageError(text)
            return TICK_S
        for key, outcome in zip(keys, answer.outcomes, strict=True):
            if outcome == m.HINT_LATER:
                ledger.requeue(key, first=False)
                continue
            if outcome == m.HINT_STALE:
                ledger.stale += 1
            else:
                ledger.delivered += 1
            self._complete(target, ledger, key)
        is_refused = m.HINT_LATER in answer.outcomes
        return max(min(answer.wait_ms / 1000, DEFICIT_MAX_S), self._budget.wait_s(), _LATER_S if is_refused else 0.0)

    def _gather(self, target: int, ledger: HintQueue) -> tuple[list[list[bytes]], int]:
        """Take the oldest hints that can be paid, a batch at most; return the records that they stand for, and what
        these cost."""
        now_ms, view = self._clock.wall_ms(), self._view
        records: list[list[bytes]] = []
        size_bytes = 0
        for _ in range(min(_LOOKED_AT_MAX, len(ledger.waiting))):
            if len(records) >= BATCH_HINTS or size_bytes >= _BATCH_BYTES:
                break
            taken = ledger.take()
            if taken is None:
                continue
            key, hint = taken
            placement = view.of_key(key)
            if placement.epoch != view.epoch or not placement.members >> target & 1:
                if hint.version and (entry := self._rows.entry(target, key)):
                    self._redirect(key, entry)
                self._complete(target, ledger, key)
                continue
            age_ms = now_ms - hint.since_ms
            if age_ms > view.grace_ms_min and age_ms > view.grace_ms(key):
                ledger.expired += 1  # it may bring back what was deleted since (R37)
                self._complete(target, ledger, key)
                continue
            record = self._kept(target, key, hint) if hint.version else self._local_record(key)
            if record is None:
                ledger.requeue(key, first=False)
            elif not any(record[1:]):
                self._complete(target, ledger, key)
            else:
                records.append(record)
                size_bytes += HINT_BYTES + sum(map(len, record)) - len(record[1])  # they stand for the ballot, too
        return records, size_bytes

    def _redirect(self, key: bytes, entry: Entry) -> None:
        """What was kept for a node that does not own the key any more is for those who do (R43)."""
        placement = self._view.of_key(key)
        if placement.members & self._view.local_bit:
            self._peers.send((self._view.local,), m.Entry(0, placement.epoch, key, entry))
        self.keep(key, placement.others, entry, sync=False, then=lambda: None)

    def _local_record(self, key: bytes) -> list[bytes] | None:
        """Return the record of what this replica holds; None: not yet."""
        register = self._registers.peek(key)
        if register is not None and register.pins:
            return None  # what is newer is not durable yet, and must not be shown (R6)
        image = self._registers.durable(key)
        if image.accepted_ballot:
            self._registers.undecided.hurry(key)
            return None
        return make_repair_record(key, image)

    def _kept(self, target: int, key: bytes, hint: Hint) -> list[bytes] | None:
        """Return the record of the entry that was kept for a node; None: its row is not written yet."""
        entry = self._rows.entry(target, key)
        if not entry or entry_version(entry) != hint.version:
            return None
        return make_repair_record(key, EMPTY_KEY_STATE._replace(overlay=entry))

    def _complete(self, target: int, ledger: HintQueue, key: bytes) -> None:
        if ledger.acknowledge(key):
            self._rows.remove(target, key)

    # -- facts

    def has_pending_for(self, target: int) -> bool:
        """Return whether anything waits to be sent to a node: what is owed is paid before trees are compared."""
        return target in self.queues.by_node and len(self.queues.by_node[target]) > 0

    @property
    def has_pending(self) -> bool:
        """True while this node owes anything, or may yet find that it does."""
        return self._rows.is_loading or self.queues.total > 0

    def stats(self) -> dict[str, Any]:
        """Return what STATUS shows: hints in all and by node, and what became of those that ended, since start."""
        ledgers = self.queues.by_node
        return {
            "hints": self.queues.total,
            "hints_owed": {self._view.names[target]: len(ledger) for target, ledger in ledgers.items() if len(ledger)},
            "hints_delivered": sum(ledger.delivered for ledger in ledgers.values()),
            "hints_dropped": {
                "full": sum(ledger.dropped for ledger in ledgers.values()) + self.unconfirmed.forgotten,
                "expired": sum(ledger.expired for ledger in ledgers.values()),
                "stale": sum(ledger.stale for ledger in ledgers.values()),
            },
        }
