"""Hand-over: who is to own a key gets what its owners have, and who owns it no more lets go of it (R42, R43).

Decides: what is handed to whom, when a new owner has everything, and when a row may go.  Leaves to others: how records
are sent (`records`), rounds (`strong`), and when the next ring stands (`ring_change`).

While the ring is joint each old owner walks the partitions that change and brings every new owner up to its own state:
marks first, then the records that are missing, with their ballots, for equal values are no proof.  A proposal that
nobody knows to be chosen is decided in the joint ring before; it is never copied.  What was put before the ring was
adopted must be on disk when the walk begins (R6).  At the end of a partition the new owner notes, durably, that it has
everything from this one.

What a node owns no more it removes, row by row; an eventual write that may be there alone is given to the owners
before.  Whoever comes to own something begins without rows of it: those of an earlier time may have been deleted since.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from typing import Any, Final

import msgpack  # type: ignore[import-untyped]

from kvclient.wire import messages as m
from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.cluster.peers import Link
from kvnode.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.cluster.validation import is_ballot
from kvnode.cluster.view import EPOCH, RING_PREFIX, Placement
from kvnode.coordinator.strong.rounds import Strong
from kvnode.core.model.operation import ACCEPT_AGAIN
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry, KeyState
from kvnode.core.quorum import Voters
from kvnode.repair.anti_entropy.responder import ANSWER_S, Delivery, Responder, Sending
from kvnode.replica.acceptor import Acceptor, make_repair_record
from kvnode.replica.register_cache import Registers
from kvnode.runtime import Clock
from kvnode.storage.engine import Engine

_HANDED: Final = "handed/"
_LEFT: Final = "left"
"""A meta value: the latest ring after which everything was let go that was not to be kept."""
_ENTERED: Final = "entered"
NOWHERE: Final = 0
"""The epoch of a node that takes part in none."""
_ROWS: Final = 128
_BYTES: Final = 1 << 20
"""A turn of a walk ends after so many rows, or bytes of them."""
_AT_ONCE: Final = 2
"""Partitions that a node is handed at once by each other: one alone waits for answers most of the time; with 8 it was
no faster, and clients waited longer."""
_PAUSE_S: Final = 0.002
_RETRY_S: Final = 0.25
_UNDECIDED_S: Final = 0.02
_TURN_S: Final = 0.2
"""How long each owner leaves a proposal to those before it."""


class Streaming:
    """What this node gives to others, gets from them, and lets go."""

    def __init__(
        self,
        rpcs: RpcTable,
        engine: Engine,
        registers: Registers,
        acceptor: Acceptor,
        records: Responder,
        strong: Strong,
        clock: Clock,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._engine = engine
        self._registers = registers
        self._acceptor = acceptor
        self._records = records
        self._strong = strong
        self._clock = clock
        self._wanted = 0
        """Partitions of which this node is to have everything."""
        self._lacking: dict[int, set[Voters]] = {}
        """Those of which it had not when somebody asked last, with who decides about their keys."""
        self._noted: dict[int, dict[str, Ballot]] = {}
        """By partition, who has handed it over, and what he had promised: as it is on disk."""
        self._heard: dict[int, dict[str, Ballot]] = {}
        """The same as it is on its way there."""
        self._promised = NO_BALLOT
        """No greater ballot was promised here in an earlier ring, but in rows."""
        self.leaving: list[int] = []
        """Partitions of which rows are to be let go."""

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handler of each message kind that this takes."""
        return {m.PartitionStreamed: self.on_handed}

    def start(self) -> None:
        """Go on where an earlier process has ended."""
        for name, row in self._engine.scan_meta(_HANDED):
            epoch, noted = msgpack.unpackb(row)
            if epoch == self._view.epoch:
                self._noted[int(name[len(_HANDED) :])] = {who: Ballot(promised) for who, promised in noted.items()}
        self._heard = dict(self._noted)
        self._expect()
        if self._view.membership.is_joint:
            self._registers.when_written(self._begin)
        elif self._view.membership.number > EPOCH and self._engine.load_meta(_LEFT) != self._mark:
            self._start_cleanup()

    # -- another ring

    def enter(self, then: Callable[[], None]) -> None:
        """Call `then` once this node may take part in the present ring.

        What it is new to it must not know from an earlier time (R42).  Until that is removed, and that is on disk, it
        answers nobody.
        """
        view, number, mark = self._view, self._view.membership.number, self._mark
        is_new = any(self._is_new_to_some(partition) for partition in range(view.partitions))
        if not is_new or self._engine.load_meta(_ENTERED) == mark:
            then()
            return
        view.epoch = NOWHERE

        def on_durable() -> None:
            if view.membership.number == number:
                view.epoch = number
                then()

        rpc = self._rpcs.begin()
        rpc.run(self._clear(number, partial(self._engine.put_meta, _ENTERED, mark, sync=True, callback=on_durable)))

    def _clear(self, number: int, then: Callable[[], None]) -> Steps:
        for partition in filter(self._is_new_to_some, range(self._view.partitions)):
            for rows in self._foreign(partition, self._is_new_to):
                for key, image in rows:
                    self._registers.drop(key)
                    if image.overlay and not self._acceptor.is_old(key, image.overlay):
                        kept = EMPTY_KEY_STATE._replace(overlay=image.overlay)  # it may be nowhere else
                        self._engine.put(key, kept, sync=False, callback=None)
                yield _PAUSE_S
                if self._view.membership.number != number:
                    return
        then()

    def on_epoch(self) -> None:
        """Begin what the present ring asks for."""
        for partition in self._heard:
            self._engine.remove_meta(f"{_HANDED}{partition}", sync=False, callback=None)
        self._noted.clear()
        self._heard.clear()
        self._expect()
        with closing(self._engine.scan(RING_PREFIX, RING_PREFIX + b"\xff")) as scan:
            for key, _ in list(scan):
                self._registers.drop(key)  # it is decided, and nobody asks for it any more
        if self._view.membership.is_joint:
            self._registers.when_written(self._begin)
        else:
            self._start_cleanup()

    @property
    def _mark(self) -> bytes:
        """The number of the present ring, for the disk."""
        return self._view.membership.number.to_bytes(8, "big")

    def _is_new_to_some(self, partition: int) -> bool:
        return any(map(self._is_new_to, self._view.placements(partition)))

    def _is_new_to(self, placement: Placement) -> bool:
        return bool(placement.voters.joining_only & self._view.local_bit)

    # -- giving

    def _begin(self) -> None:
        """Hand over to every new owner what this node owns with the present ones."""
        self._promised = self._registers.promised()
        home = self._view.local
        wanted: dict[int, list[int]] = {}
        for partition in range(self._view.partitions):
            joining = 0
            for placement in self._view.placements(partition):
                if placement.voters.members >> home & 1:
                    joining |= placement.voters.joining
            for index in self._view.others:
                if joining >> index & 1:
                    wanted.setdefault(index, []).append(partition)
        for index, partitions in wanted.items():
            first = len(partitions) * home // len(self._view.names)
            left = iter(partitions[first:] + partitions[:first])
            for _ in range(_AT_ONCE):
                rpc = self._rpcs.begin()
                rpc.run(self._give(Delivery(rpc, index), left))

    def _give(self, delivery: Delivery, partitions: Iterator[int]) -> Steps:
        """Hand partitions over, one after the other, until the ring is another.

        Each old owner begins elsewhere: of what one has sent the next need only send marks.
        """
        for partition in partitions:
            while not (yield from self._give_partition(delivery, partition)):
                if delivery.rpc.epoch != self._view.epoch:
                    return
                yield _RETRY_S

    def _give_partition(self, delivery: Delivery, partition: int) -> Sending:
        """Bring another node up to what this one has; False if it does not answer."""
        prefix, promised = partition.to_bytes(2, "big"), self._promised
        after, is_last = prefix, False
        while not is_last:
            rows, is_last = self._registers.some_rows(after, prefix + b"\xff", _ROWS, _BYTES, durable_only=True)
            wanted = [(key, image) for key, image in rows if self._is_for(key, delivery.index)]
            undecided = {key: image.accepted_ballot for key, image in wanted if image.accepted_ballot}
            promised = max([promised, *[image.promised for _, image in rows]])
            if undecided and not (yield from self._decide(delivery.rpc, undecided)):
                return False
            records = [
                _whole(key, self._registers.durable(key) if key in undecided else image) for key, image in wanted
            ]
            if not (yield from self._records.send(delivery, [record for record in records if any(record[1:])])):
                return False
            if not is_last:
                after = rows[-1][0] + b"\0"
                yield _PAUSE_S
        answer = yield from self._records.ask(delivery, m.PartitionStreamed, partition, promised)
        return isinstance(answer, m.RecordsReply)

    def _is_for(self, key: bytes, index: int) -> bool:
        """Return whether this node hands a key to another."""
        voters = self._view.of_key(key).voters
        return bool(voters.joining >> index & 1 and voters.members >> self._view.local & 1)

    def _decide(self, rpc: Rpc, undecided: dict[bytes, Ballot]) -> Generator[Any, Any, bool]:
        """Wait until proposals are decided; False if the ring is another before.

        Mostly somebody is at it.  What nobody finishes takes a round in the joint ring, of one owner after the other:
        all at once would outbid each other, and whoever writes the key.
        """
        left, since_s = dict(undecided), self._clock.monotonic_s()
        while rpc.epoch == self._view.epoch:
            for key, ballot in list(left.items()):
                image = self._registers.known(key)
                if not image.accepted_ballot or image.committed_ballot >= ballot:
                    del left[key]
            if not left:
                return True
            turns = (self._clock.monotonic_s() - since_s) / _TURN_S
            begun = sum(
                self._strong.resolve(key, placement, ACCEPT_AGAIN, rpc.notify)
                for key in left
                if turns > 1 + (placement := self._view.of_key(key)).owners.index(self._view.local)
            )
            for _ in range(begun):
                yield
            yield _UNDECIDED_S
        return False

    # -- getting

    def on_handed(self, link: Link, message: m.PartitionStreamed) -> None:
        """An old owner has nothing more of a partition that this node lacks."""
        number, partition = message.number, message.partition
        if not self._acceptor.takes(link, number, message.epoch):
            return
        if not 0 <= partition < self._view.partitions:
            raise m.MessageError(f"partition {partition} was handed over; there are {self._view.partitions}")
        if message.promised and not is_ballot(message.promised):
            raise m.MessageError(
                f"partition {partition} was handed over with {m.short_repr(message.promised)} for a ballot"
            )
        heard = {**self._heard.get(partition, {}), self._view.names[link.index]: message.promised}
        self._heard[partition] = heard
        row = msgpack.packb([message.epoch, {name: bytes(promised) for name, promised in heard.items()}])

        def on_durable() -> None:  # and with it all that was put before
            if self._view.epoch == message.epoch:
                self._noted[partition] = heard
            link.send(m.RecordsReply(number, 0))

        self._engine.put_meta(f"{_HANDED}{partition}", row, sync=True, callback=on_durable)

    def progress(self) -> tuple[int, int]:
        """Return of how many partitions this node has everything that it is to have, and of how many it is to."""
        names, home = self._view.names, self._view.local_bit
        for partition, voters in list(self._lacking.items()):
            sources = sum(1 << names.index(name) for name in self._noted.get(partition, {})) | home
            if all(each.has_enough_sources(sources) for each in voters):
                del self._lacking[partition]
        return self._wanted - len(self._lacking), self._wanted

    def _expect(self) -> None:
        """Look up what this node is to have in the present ring."""
        home, lacking = self._view.local_bit, {}
        for partition in range(self._view.partitions):
            voters = {each.voters for each in self._view.placements(partition) if each.voters.joining & home}
            if voters:
                lacking[partition] = voters
        self._lacking, self._wanted = lacking, len(lacking)

    @property
    def stored_bytes(self) -> int:
        """What the rows take on this node's disk."""
        return self._engine.stored_bytes()

    @property
    def promised(self) -> Ballot:
        """The greatest ballot that anybody who has handed something over had promised."""
        return max([self._promised, *[ballot for noted in self._noted.values() for ballot in noted.values()]])

    # -- letting go

    def _start_cleanup(self) -> None:
        """Remove what this node owns no more, once all of it is on disk: who looks through the rows must meet it."""
        is_gone = self._view.membership.member(self._view.names[self._view.local]) is None
        self.leaving = [
            partition
            for partition in range(self._view.partitions)
            if is_gone or not all(placement.is_local for placement in self._view.placements(partition))
        ]
        rpc = self._rpcs.begin()
        self._registers.when_written(partial(rpc.run, self._remove_unowned(rpc, self._view.membership.number)))

    def _remove_unowned(self, rpc: Rpc, number: int) -> Steps:
        """Remove what this node does not own in a ring, until there is another: it may own that again."""
        yield 0.0
        home = self._view.local_bit
        while self.leaving and self._view.membership.number == number:
            for rows in self._foreign(self.leaving[0], lambda placement: not placement.members & home):
                for entries in self._by_owners(rows):
                    while entries and self._view.membership.number == number:
                        entries = yield from self._return_entries(rpc, entries)
                        if entries:
                            yield _RETRY_S
                if self._view.membership.number != number:
                    return
                for key, _ in rows:
                    self._registers.drop(key)
                yield _PAUSE_S
                if self._view.membership.number != number:
                    return
            self.leaving.pop(0)
        if self._view.membership.number == number:
            self._engine.put_meta(_LEFT, self._mark, sync=False, callback=None)

    def _foreign(
        self, partition: int, is_wanted: Callable[[Placement], bool]
    ) -> Generator[list[tuple[bytes, KeyState]], None, None]:
        """Yield the rows of a partition whose placement is wanted, some at a time."""
        prefix = partition.to_bytes(2, "big")
        after, is_last = prefix, False
        while not is_last:
            rows, is_last = self._registers.some_rows(after, prefix + b"\xff", _ROWS, _BYTES)
            if rows:
                after = rows[-1][0] + b"\0"
                yield [(key, image) for key, image in rows if is_wanted(self._view.of_key(key))]

    def _by_owners(self, rows: list[tuple[bytes, KeyState]]) -> list[dict[bytes, Entry]]:
        """Return the eventual writes among some rows, together those that go to the same nodes."""
        found: dict[Voters, dict[bytes, Entry]] = {}
        for key, image in rows:
            if image.overlay:
                found.setdefault(self._view.of_key(key).voters, {})[key] = image.overlay
        return list(found.values())

    def _return_entries(self, rpc: Rpc, entries: dict[bytes, Entry]) -> Generator[Any, Any, dict[bytes, Entry]]:
        """Give the owners of some keys eventual writes that may be here alone; return those that too few have taken."""
        placement = rpc.place(next(iter(entries)))
        most = len(placement.owners) // 2 + 1
        fields = [field for key, entry in entries.items() for field in (key, NO_BALLOT, b"", b"", entry)]
        rpc.send(placement.owners, self._clock.monotonic_s() + ANSWER_S, m.Hints, fields)
        kept = dict.fromkeys(entries, 0)
        for _ in placement.owners:
            index, answer = yield
            if isinstance(answer, m.HintsReply):
                for key, outcome in zip(entries, answer.outcomes, strict=False):
                    kept[key] |= (outcome != m.HINT_LATER) << index
            if all(placement.voters.includes_at_least(nodes, most) for nodes in kept.values()):
                return {}
        return {key: entries[key] for key, nodes in kept.items() if not placement.voters.includes_at_least(nodes, most)}


def _whole(key: bytes, image: KeyState) -> list[bytes]:
    """Return the record of a key, that of a tombstone too which is on its way out: its new owner makes marks of its own
    (R35)."""
    return make_repair_record(key, image._replace(settled=False))
