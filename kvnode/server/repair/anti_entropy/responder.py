"""The responding side of anti-entropy, and the rate-limited transfer of records between replicas.

Records are sent in batches. Each is acknowledged before the next is sent, so a transfer has at most one batch in
flight. The receiver charges a batch to its own repair budget and delays the acknowledgement until that budget is no
longer overdrawn, so it is never overrun.

A batch is preceded by its commit notifications. A node that was killed has durably accepted most of the records that it
appears to lack, and has lost only the in-memory knowledge that they were chosen (R12). It replies with the records that
it does not hold, and only those are sent. If that is most of them, the next few batches skip the notifications.

Invariants:
- Only committed records and overlay entries are sent (R13), and only once they are visible (R6).
- Settled tombstones are not sent (R38).
- A record that has waited is read again before it is sent, because its key may have been purged meanwhile (R37).
- A row that fails its checksum is not sent, because reading it stops the node (R46).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from math import inf
from typing import Any

from kvclient.wire import codes
from kvclient.wire.frames import pack
from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.core.merkle import children, item_hash, key_position, shorten
from kvnode.core.model.crdt import is_crdt
from kvnode.core.model.record import NO_RECORD, KeyState, Record
from kvnode.core.paxos.register import Verdict, visible_body
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import NEXT_REPLY, Fields, NoReply, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.validation import check_ballot, check_records
from kvnode.server.cluster.view import BadName
from kvnode.server.repair.anti_entropy import codec
from kvnode.server.repair.anti_entropy.trees import Trees
from kvnode.server.replica.acceptor import Acceptor, make_repair_record
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

REPLY_TIMEOUT_S = 120.0
"""Reply timeout. It is long because the peer may have to read a partition and wait for its repair budget."""
_BATCH_BYTES = 64 * 1024
_SESSION_IDLE_S = 5.0
"""How long the current initiator may be silent before another may start a session with this node."""
_REREAD_AFTER_S = 0.5
"""The age from which a record is read again before it is sent. It must be far below any `gc_grace`."""
_COMMITS_PER_OPERATION = 4
"""Number of commit notifications that count as one operation in the repair budget. They change only memory."""
_SKIPPED_BATCHES_MAX = 15
"""Maximum number of consecutive batches that skip commit notifications."""


class Delivery:
    """The state and counters of one transfer of records to node `index`."""

    __slots__ = ("changed", "index", "rpc", "sent", "skip_commits", "skip_commits_next")

    def __init__(self, rpc: Rpc, index: int) -> None:
        self.rpc = rpc
        self.index = index
        self.sent = 0
        """Number of records sent, plus commit notifications that made sending the record unnecessary."""
        self.changed = 0
        self.skip_commits = 0
        """Number of upcoming batches that skip commit notifications."""
        self.skip_commits_next = 1
        """Number of batches to skip the next time that commit notifications mostly fail to help."""


class Responder:
    """Replies to anti-entropy queries about this node's hash trees, and sends and receives records."""

    def __init__(
        self,
        rpcs: RpcTable,
        trees: Trees,
        acceptor: Acceptor,
        registers: Registers,
        budget: RepairBudget,
        runtime: Runtime,
    ) -> None:
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._trees = trees
        self._acceptor = acceptor
        self._registers = registers
        self._budget = budget
        self._clock, self._timers = runtime.clock, runtime.timers
        self._listing: set[int] = set()
        """Indexes of the nodes whose key lists are being processed."""
        self._initiator = -1
        self._initiator_until_s = 0.0
        """Until this time only the current initiator may repair this node, because two would send the same records."""
        self.sent = 0
        """Number of records sent to other replicas, plus commit notifications that made sending unnecessary."""
        self.commits_sent = 0
        """The part of `sent` that consists of commit notifications."""
        self.repaired = 0
        """Number of received records that changed this node's state."""
        self.sent_bytes = self.sent_messages = 0
        """Traffic that this node has sent for anti-entropy."""

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers of this component, by message type."""
        return {
            m.TreeRoots: self.on_roots,
            m.TreeNodes: self.on_nodes,
            m.TreeKeys: self.on_list,
            m.Records: self.on_records,
            m.CheckCommits: self.on_check_commits,
        }

    # -- responding

    def on_roots(self, link: Link, message: m.TreeRoots) -> None:
        """Reply with the ranges whose local roots differ from the initiator's."""
        number = message.number
        roots = codec.unpack_roots(message.roots)
        if not self._acceptor.takes(link, number, message.epoch):
            return
        differing = []
        for at, (copies, partition, root) in enumerate(roots):
            tree = self._trees.get(copies, partition)
            if tree is not None and tree.root != root:
                differing.append(at)
        now_s = self._clock.monotonic_s()
        if differing and link.index != self._initiator and now_s < self._initiator_until_s:
            link.send(m.Refused(number, "busy", "this node is in an anti-entropy session with another node"))
            return
        if differing:
            self._initiator, self._initiator_until_s = link.index, now_s + _SESSION_IDLE_S
        elif link.index == self._initiator:
            self._initiator_until_s = 0.0
        bits = self._trees.bits if self._trees.is_ready else 0
        self._send_reply(link, m.TreeDiff(number, bits, codec.pack_numbers(differing)))

    def on_nodes(self, link: Link, walk: m.TreeNodes) -> None:
        """Reply with the descendants of the given tree nodes whose local hashes differ from the initiator's."""
        level, below = walk.level, walk.below
        parents, shortened = codec.unpack_numbers(walk.numbers), codec.unpack_nodes(walk.shortened)
        if not self._acceptor.takes(link, walk.number, walk.epoch):
            return
        tree = self._trees.get(walk.copies, walk.partition)
        if link.index == self._initiator:
            self._initiator_until_s = self._clock.monotonic_s() + _SESSION_IDLE_S
        numbers: list[int] = []
        if tree is not None:
            if not 0 <= level < below <= tree.bits or len(shortened) != len(parents) << (below - level):
                raise m.MessageError(f"invalid tree query from level {level} to {below} with {len(shortened)} nodes")
            if any(parent >> level for parent in parents):
                raise m.MessageError(f"tree query for a node that does not exist at level {level}")
            numbers = tree.differing(below, children(level, below, parents), shortened, walk.salt)
        self._send_reply(link, m.TreeDiff(walk.number, self._trees.bits, codec.pack_numbers(numbers)))

    def on_list(self, link: Link, message: m.TreeKeys) -> None:
        """Compare the initiator's key list with the local keys, and send the records that the initiator lacks.

        The reply lists the keys that this node needs in return.
        """
        number, partition, level = message.number, message.partition, message.level
        codec.unpack_numbers(message.numbers), codec.unpack_keys(message.keys)
        if not self._acceptor.takes(link, number, message.epoch):
            return
        if not 0 <= level <= 16 or not 0 <= partition < self._view.partitions:
            raise m.MessageError(f"invalid key list for partition {partition} at level {level}")
        if link.index in self._listing or link.index < 0:
            link.send(m.Refused(number, "busy", "a key list from the same node is already being processed"))
            return
        self._listing.add(link.index)
        rpc = self._rpcs.begin()
        rpc.run(self._handle_list(Delivery(rpc, link.index), link, message))

    def _handle_list(self, delivery: Delivery, link: Link, message: m.TreeKeys) -> Steps:
        yield from sleep(0.0)
        try:
            yield from self._list(delivery, link, message)
        finally:
            self._listing.discard(link.index)

    def _list(self, delivery: Delivery, link: Link, message: m.TreeKeys) -> Steps:
        salt, sends_all = message.salt, message.sends
        tree_nodes = frozenset(codec.unpack_numbers(message.numbers))
        theirs = codec.unpack_keys(message.keys)
        lacked: list[int] = []
        batch: list[list[bytes]] = []
        read_s = self._clock.monotonic_s()
        for rows in self.read(message.copies, message.partition, message.level, tree_nodes, message.store):
            if isinstance(rows, float):
                yield from sleep(rows)
                continue
            for key, position, key_state in rows:
                should_send, should_fetch = _sync_directions(
                    item_hash(key, key_state), key_state, theirs.pop(position, None), salt, sends_all
                )
                if should_send:
                    batch.append(make_repair_record(key, key_state))
                if should_fetch:
                    lacked.append(position)
            if _is_full(len(batch), sum(map(_size_bytes, batch))):
                full, batch = batch, []
                if not (yield from self.send(delivery, full, read_s)):
                    break
                read_s = self._clock.monotonic_s()
        else:
            if (yield from self.send(delivery, batch, read_s)):
                lacked.extend(theirs)
                packed = codec.pack_positions(lacked)
                self._send_reply(link, m.TreeKeysReply(message.number, delivery.sent, delivery.changed, packed))
                return
        link.send(m.Refused(message.number, codes.NOT_CONNECTED, "the initiating node did not acknowledge the records"))

    def read(
        self, copies: int, partition: int, level: int, tree_nodes: frozenset[int], store: str
    ) -> Generator[float | list[tuple[bytes, int, KeyState]], None, None]:
        """Yield lists of (key, position, state) for the keys under the given tree nodes of a range.

        Between lists, yields a float: the number of seconds for which the caller should pause.
        """
        trees = self._trees
        prefix = partition.to_bytes(2, "big")
        head = prefix + store.encode() + b"\0" if store else b""
        after, is_last, shift = prefix, False, 64 - level
        while not is_last:
            rows, is_last = trees.slice(prefix, after, is_shown=True)
            found = []
            for key, key_state in rows:
                position = key_position(key)
                if position >> shift in tree_nodes and trees.replication_factor(key) == copies and key.startswith(head):
                    found.append((key, position, key_state))
            yield found
            if not is_last:
                after = rows[-1][0]
                yield trees.pause_s()

    # -- record transfer

    def send(self, delivery: Delivery, records: Iterable[list[bytes]], read_s: float = inf) -> Waiting[bool]:
        """Send records in batches, paced by the repair budget. Returns False if the peer does not reply.

        `read_s` is when the first record was read. It may be left out only while nothing is purged, as in a joint ring.
        """
        batch: list[list[bytes]] = []
        batch_bytes = 0
        for record in records:
            batch.append(record)
            batch_bytes += _size_bytes(record)
            if _is_full(len(batch), batch_bytes):
                if not (yield from self._send_batch(delivery, batch, read_s)):
                    return False
                batch, batch_bytes = [], 0
        return not batch or (yield from self._send_batch(delivery, batch, read_s))

    def send_settled(self, delivery: Delivery, records: list[list[bytes]]) -> Waiting[bool]:
        """Stream settled tombstones to a new replica (R42). Returns False if it does not reply."""
        for record in records:
            yield from self._pace(_size_bytes(record), 1)
            reply = yield from self.request(delivery, m.Records, record, codec.pack_numbers([0]))
            if not isinstance(reply, m.RecordsReply):
                return False
        return True

    def read_records(self, keys: list[bytes]) -> Iterator[list[bytes]]:
        """Yield the current record of each key, reading it lazily."""
        for key in keys:
            yield make_repair_record(key, self._registers.durable(key))

    def _send_batch(self, delivery: Delivery, batch: list[list[bytes]], read_s: float) -> Waiting[bool]:
        if delivery.skip_commits:
            delivery.skip_commits -= 1
        else:
            rest = yield from self._send_commits(delivery, batch)
            if rest is None:
                return False
            batch = rest
        if batch:
            yield from self._pace(sum(map(_size_bytes, batch)), len(batch))
            if self._clock.monotonic_s() - read_s > _REREAD_AFTER_S:
                batch = self._reread(batch)
            reply = yield from self.request(delivery, m.Records, [field for record in batch for field in record])
            if not isinstance(reply, m.RecordsReply):
                return False
            self._on_sent(delivery, len(batch), reply.changed)
        return True

    def _reread(self, batch: list[list[bytes]]) -> list[list[bytes]]:
        """Return the current records of a batch's keys. If they have outgrown it, the rest awaits the next session."""
        records: list[list[bytes]] = []
        room_bytes = sum(map(_size_bytes, batch)) + _BATCH_BYTES
        for record in self.read_records([record[0] for record in batch]):
            records.append(record)
            if (room_bytes := room_bytes - _size_bytes(record)) < 0:
                break
        return records

    def _send_commits(self, delivery: Delivery, batch: list[list[bytes]]) -> Waiting[list[list[bytes]] | None]:
        """Send commit notifications for the records with no eventual write, and return those that must still be sent.

        Returns None if the peer does not reply.
        """
        notified = [record for record in batch if record[1] and not record[4]]
        if not notified:
            return batch
        commits = [part for record in notified for part in record[:2]]
        yield from self._pace(_size_bytes(commits), _operations(len(notified)))
        reply = yield from self.request(delivery, m.CheckCommits, commits)
        if not isinstance(reply, m.CheckCommitsReply):
            return None
        lacking = codec.unpack_numbers(reply.lacking, len(notified))
        if len(set(lacking)) < len(lacking):
            raise m.MessageError(f"reply to {len(notified)} commits has duplicates among its {len(lacking)} indexes")
        if 2 * len(lacking) > len(notified):
            delivery.skip_commits = delivery.skip_commits_next
            delivery.skip_commits_next = min(2 * delivery.skip_commits_next + 1, _SKIPPED_BATCHES_MAX)
        else:
            delivery.skip_commits_next = 1
        self.commits_sent += reply.changed
        self._on_sent(delivery, reply.changed, reply.changed)
        return [record for record in batch if not record[1] or record[4]] + [notified[number] for number in lacking]

    def _pace(self, size_bytes: int, operations: int) -> Steps:
        """Wait until the repair budget allows a request of this cost."""
        while not self._budget.take(size_bytes, operations):
            yield from sleep(self._budget.wait_s())

    def _on_sent(self, delivery: Delivery, count: int, changed: int) -> None:
        self.sent += count
        delivery.sent += count
        delivery.changed += changed

    def on_records(self, link: Link, message: m.Records) -> None:
        """Apply received records (R12, R29), and acknowledge them once the repair budget is no longer overdrawn."""
        records = check_records(message.fields)
        if not self._acceptor.takes(link, message.number, message.epoch):
            return
        owned = [record for record in records if self._is_owned(record[0])]
        if self._view.membership.is_joint:
            self._lift_floors(owned)
            self._take_settled([records[at] for at in codec.unpack_numbers(message.settled, len(records))])
        _, changed = self._acceptor.take(link, owned, is_hint=False)
        self.repaired += changed
        self._reply(link, m.RecordsReply(message.number, changed), _size_bytes(message.fields), len(records))

    def _lift_floors(self, records: list[list[bytes]]) -> None:
        """Clear the purge floor of streamed keys for which this node is a new replica.

        The floor is the ballot up to which commits of absent keys are rejected. One from an earlier ring does not apply
        to these keys, because nothing is purged during a membership change (R42).
        """
        for key, ballot, *_ in records:
            if ballot and self._is_new_replica(key):
                self._registers.get(key).floor = NO_BALLOT

    def _take_settled(self, records: list[list[bytes]]) -> None:
        """Store streamed tombstones as settled, if this node is a new replica of their keys (R42)."""
        for key, ballot, body, dedup_table, _ in records:
            record = Record(body, dedup_table)
            if not ballot or dedup_table or not record.is_tombstone:
                raise m.MessageError("a record that is marked as settled is not a tombstone")
            if self._is_owned(key) and self._is_new_replica(key):
                self._registers.commit_settled(key, Ballot(ballot), record, self._clock.wall_ms())

    def _is_new_replica(self, key: bytes) -> bool:
        return bool(self._view.of_key(key).voters.joining_only & self._view.local_bit)

    def on_check_commits(self, link: Link, message: m.CheckCommits) -> None:
        """Commit the listed ballots that this node has accepted (R12), and report which records it lacks.

        The reply is paced by the repair budget.
        """
        fields = message.commits
        if len(fields) % 2:
            raise m.MessageError(f"expected pairs of key and ballot, got {len(fields)} fields")
        if not self._acceptor.takes(link, message.number, message.epoch):
            return
        lacking: list[int] = []
        changed = 0
        for at in range(0, len(fields), 2):
            key, ballot = fields[at], fields[at + 1]
            check_ballot(key, ballot)
            if not self._is_owned(key):
                continue
            verdict = self._registers.commit(key, Ballot(ballot), NO_RECORD)[1]
            if verdict is Verdict.DONE:
                changed += 1
            elif verdict is not Verdict.REPEAT:
                lacking.append(at // 2)
        reply = m.CheckCommitsReply(message.number, changed, codec.pack_numbers(lacking))
        self.repaired += changed
        self._reply(link, reply, _size_bytes(fields), _operations(len(fields) // 2))

    def _is_owned(self, key: bytes) -> bool:
        """Return whether this node is a replica of `key`. Raises MessageError if the key is malformed."""
        try:
            placement = self._view.of_key(key)
        except BadName as error:
            raise m.MessageError(str(error)) from None
        return placement.prefix == key[:2] and bool(placement.members & self._view.local_bit)

    def _reply(self, link: Link, reply: m.Message, size_bytes: int, operations: int) -> None:
        """Charge a received batch to the repair budget, and send `reply` once the budget is no longer overdrawn."""
        self._budget.charge(size_bytes, operations)
        wait_s = self._budget.wait_s()
        if wait_s:
            self._timers.call_later(wait_s, lambda: self._send_reply(link, reply))
        else:
            self._send_reply(link, reply)

    # -- helpers

    def request(
        self, delivery: Delivery, kind: Callable[[int, int, *Fields], m.Message], *fields: *Fields
    ) -> Waiting[m.Message | NoReply]:
        """Send a request to the transfer's peer, count it as anti-entropy traffic, and return the reply."""
        version = self._rpcs.peers.nodes[delivery.index].version

        def make(number: int, epoch: int) -> m.Message:
            return m.shaped(kind(number, epoch, *fields), version)

        if delivery.rpc.send((delivery.index,), self._clock.monotonic_s() + REPLY_TIMEOUT_S, make):
            self._count(make(0, 0))
        _, reply = yield NEXT_REPLY
        return reply

    def _send_reply(self, link: Link, reply: m.Message) -> None:
        if link.send(reply):
            self._count(reply)

    def _count(self, message: m.Message) -> None:
        self.sent_messages += 1
        self.sent_bytes += len(pack(message))


def _operations(commits: int) -> int:
    return 1 + commits // _COMMITS_PER_OPERATION


def _size_bytes(record: list[bytes]) -> int:
    return sum(map(len, record))


def _is_full(records: int, size_bytes: int) -> bool:
    return records >= m.RECORDS_MAX or size_bytes >= _BATCH_BYTES


def _sync_directions(
    item: int, key_state: KeyState, theirs: codec.KeySummary | None, salt: int, sends_all: int
) -> tuple[bool, bool]:
    """Return whether to send a key's record to the peer, and whether to fetch it from the peer."""
    if theirs is None:
        return bool(item), False
    # with a CRDT, each side may lack updates
    times, sends_all = codec.version_times(key_state), sends_all or is_crdt(visible_body(key_state))
    if not item:  # R38: do not fetch a settled tombstone again, but fetch any later write
        return False, not key_state.settled or bool(sends_all) or times != theirs.times
    if shorten(item, salt) == theirs.item:
        return False, False
    return bool(sends_all) or times >= theirs.times, bool(sends_all) or times <= theirs.times
