"""Anti-entropy: replicas compare their hash trees, and what one lacks the other sends (R32).

Decides: who compares with whom and when, and how a comparison goes.  Leaves to others: trees (`trees`), the answering
side and the sending of records (`records`), which of two states is newer (R12, R29).

Of two nodes the one whose name sorts first asks: on a schedule (`repair_interval_s`), soon after the other
can be reached again, and when a person wants it.  A node that had no room for what it coordinated itself, which nobody
owes it, asks all others once it has.  A node asks one other at a time:

    1. the roots of all ranges that both own, in one message: where nothing differs, that was all;
    2. once more a moment later, for what was on its way (marks follow their writes by some 20 ms);
    3. for each range that still differs a walk down the two trees, then the keys below the nodes that differ: the
       other node sends what is newer there and says what it lacks, and gets that;
    4. from 1. again, for the ranges that differed, until nothing does or nothing helps.

A peer that has just come back may be owed hints; those are cheaper, so a comparison waits for them, but not for ever.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any

from kvclient.wire import messages as m
from kvnode.cluster.rpc import RpcTable, Steps
from kvnode.config import Limits
from kvnode.coordinator.hints.handoff import Hints
from kvnode.coordinator.strong.recovery import Recovery
from kvnode.core.merkle import BITS_MAX, LEVELS, children, comparison_levels, item_hash, shorten
from kvnode.repair.anti_entropy import codec
from kvnode.repair.anti_entropy.responder import Delivery, Responder, Sending
from kvnode.repair.anti_entropy.trees import Trees
from kvnode.runtime import Clock

HINTS_S = 60.0
"""How long a comparison waits for hints to be delivered first."""
_SETTLE_S = 0.5
_ROUNDS_MAX = 6
_KEYS_MAX = 16_384
"""Keys told in one list: some 450 KiB, and a few MiB of memory while it is made."""
_SALT = 0x9E3779B97F4A7C15

RETURN_S = 1.0
"""From a peer's return to the comparison with it: its links settle, and hints get a start."""
RETRY_S = 2.0
NEVER_S = float("inf")
_RETRY_S_MAX = 60.0
_TRIES_MAX = 30
"""Of one partner, on demand: a minute, in which another may repair it."""

Range = tuple[int, int]
"""Copies, partition."""
Differing = Generator[Any, Any, "list[Range] | None"]


class AntiEntropy:
    """The comparisons that this node begins."""

    def __init__(
        self,
        rpcs: RpcTable,
        trees: Trees,
        records: Responder,
        hints: Hints,
        decisions: Recovery,
        clock: Clock,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = view = rpcs.peers.view
        self._names = view.names
        self._trees = trees
        self._records = records
        self._hints = hints
        self._decisions = decisions
        self._clock = clock
        self._rebuild_s = limits.tree_rebuild_s
        self._every_s = limits.repair_interval_s
        self._asked: list[int] = []
        self._partners: dict[int, Partner] = {}
        self._keeping = rpcs.begin()
        self._find_partners()
        self._active = -1
        self._salt = 1
        self.demand = Demand()
        self.comparisons = 0
        self.differing = 0
        """Ranges that differed."""

    # -- when

    def start(self) -> None:
        """Build the trees, and begin to compare."""
        self._keeping = self._rpcs.begin()
        self._keeping.run(self._keep_trees())

    def on_epoch(self) -> None:
        """Build the trees that are missing now, and compare with those who own the same."""
        self._trees.on_epoch()
        self._find_partners()
        self._keeping.end()
        self.start()

    def _find_partners(self) -> None:
        names, before = self._names, self._partners
        sharing = [index for index in self._view.others if self._shared(index)]
        self._asked = [index for index in sharing if names[index] > names[self._view.local]]
        for index in before.keys() - set(sharing):  # a comparison with it may be on its way to its end
            before[index].due_s = NEVER_S
        self._partners = before | {
            index: Partner(self._every_s if index in self._asked else NEVER_S)
            for index in sharing
            if index not in before or before[index].due_s == NEVER_S
        }

    def _keep_trees(self) -> Steps:
        """Build the trees of all partitions, then those of one after the other anew, all within `tree_rebuild_s`."""
        yield 0.0
        yield from self._trees.build_all()
        while partitions := self._trees.partitions:
            for partition in partitions:
                yield self._rebuild_s / len(partitions)
                yield from self._trees.build(partition)

    def on_peer_up(self, index: int) -> None:
        """A node can be reached (again): compare soon."""
        if index in self._asked:
            self._partners[index].soon(self._clock.monotonic_s())

    def catch_up(self) -> None:
        """This node lacks what nobody owes it: compare with all others soon."""
        now_s = self._clock.monotonic_s()
        for partner in self._partners.values():
            if partner.due_s > now_s + RETURN_S:  # a disk that fills up again and again must not put it off
                partner.soon(now_s)

    def tick(self, now_s: float) -> None:
        """Begin what is due."""
        if not self._trees.is_ready or self._active >= 0:
            return
        if self.demand.is_running:
            self._go_on(self.demand)
            return
        for index, partner in self._partners.items():
            if partner.due_s <= now_s and self._peers.up >> index & 1:
                if now_s < partner.returned_s + HINTS_S and self._hints.has_pending_for(index):
                    continue
                self._compare(index, "")
                return

    def _compare(self, index: int, store: str) -> None:
        self._active = index
        rpc = self._rpcs.begin()
        rpc.run(self._in_turn(Delivery(rpc, index), store))

    def _in_turn(self, delivery: Delivery, store: str) -> Steps:
        yield 0.0
        try:
            yield from self._comparison(delivery, store)
        finally:
            self._active = -1

    # -- on demand

    def repair(self, store: str) -> None:
        """Compare with every partner now, unless that is under way."""
        if not self.demand.is_running:
            self.demand = Demand(store, self._asked, is_running=True)
            self.demand.ranges = sum(len(self._shared(index)) for index in self._asked)

    def _go_on(self, demand: Demand) -> None:
        if demand.waiting:
            self._compare(demand.waiting.pop(0), demand.store)
        else:
            demand.is_running = False

    def repair_progress(self) -> dict[str, Any]:
        """Return how far the comparison on demand is."""
        demand = self.demand
        return {
            "running": demand.is_running,
            "trees": self.progress(),
            "partners": [self._names[index] for index in self._asked],
            "ranges": demand.ranges,
            "compared": demand.compared + demand.current,
            "differing": demand.differing,
            "sent": demand.sent,
            "repaired": demand.repaired,
            "failed": demand.failed,
        }

    # -- one comparison

    def _shared(self, index: int) -> list[Range]:
        """Return the ranges that this node and another both own."""
        return [
            (copies, partition)
            for partition, ranges in enumerate(self._view.ranges)
            for copies, placement in sorted(ranges.items())
            if placement.is_local and placement.voters.members >> index & 1
        ]

    def _comparison(self, delivery: Delivery, store: str) -> Steps:
        index, ranges = delivery.index, self._shared(delivery.index)
        demand = self.demand if self.demand.is_running else Demand()
        try:
            is_whole = yield from self._until_equal(delivery, ranges, store, demand)
        except m.MessageError:
            demand.failed.append(self._names[index])
            raise
        partner = self._partners[index]
        now_s = self._clock.monotonic_s()
        demand.sent += delivery.sent
        demand.repaired += delivery.changed
        if is_whole:
            self.comparisons += 1
            demand.compared += len(ranges)
            if not store:
                partner.on_compared(now_s)
                self._hints.on_compared(index)
                self._decisions.on_pending_hints(index, 0)
        elif not demand.is_running:
            partner.on_failure(now_s)
        elif demand.may_retry(index) and self._peers.up >> index & 1:
            yield RETRY_S
            demand.waiting.append(index)
        else:
            demand.failed.append(self._names[index])
        demand.current = 0

    def _until_equal(self, delivery: Delivery, ranges: list[Range], store: str, demand: Demand) -> Sending:
        """Compare until nothing differs or nothing helps; False if the other node does not answer or is not ready."""
        for attempt in range(_ROUNDS_MAX):
            differing = yield from self._differing(delivery, ranges)
            if differing is None:
                return False
            if not differing:
                return True
            if attempt == 0:
                demand.current = len(ranges) - len(differing)
                yield _SETTLE_S
            else:
                changed = delivery.changed
                if attempt == 1:
                    self.differing += len(differing)
                    demand.differing += len(differing)
                for of in differing:
                    if not (yield from self._repair_range(delivery, of, store, sends_all=attempt > 2)):
                        return False
                    demand.current += attempt == 1
                if changed == delivery.changed and attempt > 2:
                    return True
            ranges = differing
        return True

    def _differing(self, delivery: Delivery, ranges: list[Range]) -> Differing:
        """Return those of some ranges whose roots differ; None if there is no answer."""
        roots = []
        for copies, partition in ranges:
            tree = self._trees.get(copies, partition)
            if tree is None:
                return None
            roots.append((copies, partition, tree.root))
        answer = yield from self._records.ask(delivery, m.TreeRoots, codec.pack_roots(roots))
        if not isinstance(answer, m.TreeDiff) or not answer.bits:
            return None
        if not LEVELS[0] <= answer.bits <= BITS_MAX:
            raise m.MessageError(f"trees of 2 ** {answer.bits} leaves")
        self._partners[delivery.index].bits = answer.bits
        return [ranges[number] for number in codec.unpack_numbers(answer.numbers, len(ranges))]

    def _repair_range(self, delivery: Delivery, of: Range, store: str, *, sends_all: bool) -> Sending:
        """Walk one range's trees, and exchange what differs."""
        tree = self._trees.get(*of)
        if tree is None:
            return False
        self._salt = salt = (self._salt + _SALT) % (1 << 64) | 1
        level, numbers, count = 0, [0], tree.count
        for below in comparison_levels(min(tree.bits, self._partners[delivery.index].bits), count):
            tree = self._trees.get(*of) or tree
            nodes = [shorten(node, salt) for node in tree.nodes(below, children(level, below, numbers))]
            answer = yield from self._records.ask(
                delivery, m.TreeNodes, *of, level, below, salt, codec.pack_numbers(numbers), codec.pack_nodes(nodes)
            )
            if not isinstance(answer, m.TreeDiff):
                return False
            level, numbers = below, codec.unpack_numbers(answer.numbers, 1 << below)
        per_list = max(1, _KEYS_MAX * (1 << level) // max(1, count))
        for at in range(0, len(numbers), per_list):
            some = numbers[at : at + per_list]
            if not (yield from self._exchange(delivery, of, level, some, store, salt, sends_all=sends_all)):
                return False
        return True

    def _exchange(
        self, delivery: Delivery, of: Range, level: int, numbers: list[int], store: str, salt: int, *, sends_all: bool
    ) -> Sending:
        """Tell the other node of the keys below some nodes; it sends what is newer there, and gets what it lacks."""
        keys: dict[int, bytes] = {}
        told: list[bytes] = []
        for rows in self._records.read(*of, level, frozenset(numbers), store):
            if isinstance(rows, float):
                yield rows
                continue
            for key, position, image in rows:
                item = item_hash(key, image)
                if item:
                    keys[position] = key
                    told.append(codec.pack_key(position, shorten(item, salt), image))
        answer = yield from self._records.ask(
            delivery, m.TreeKeys, *of, level, salt, int(sends_all), store, codec.pack_numbers(numbers), b"".join(told)
        )
        if not isinstance(answer, m.TreeKeysReply):
            return False
        delivery.sent += answer.sent
        delivery.changed += answer.changed
        lacked = [keys[position] for position in codec.unpack_positions(answer.lacking) if position in keys]
        return (yield from self._records.send(delivery, self._records.records_of(lacked)))

    # -- facts

    def progress(self) -> float:
        """Return which part of the trees is built."""
        partitions = len(self._trees.partitions)
        return round(self._trees.built / partitions, 3) if partitions else 1.0

    def stats(self) -> dict[str, Any]:
        """Return what STATUS shows."""
        now_s = self._clock.monotonic_s()
        return {
            "comparisons": self.comparisons,
            "differing": self.differing,
            "sent": self._records.sent,
            "marked": self._records.marked,
            "repaired": self._records.repaired,
            "sent_bytes": self._records.sent_bytes,
            "sent_messages": self._records.sent_messages,
            "trees": self.progress(),
            "drifted": self._trees.drifted,
            "roots": self._trees.roots(),
            "comparing": self._names[self._active] if self._active >= 0 else "",
            "since_s": {self._names[index]: self._partners[index].since_s(now_s) for index in self._asked},
        }


class Partner:
    """Another node that this one compares itself with."""

    __slots__ = ("_every_s", "_failures", "bits", "compared_s", "due_s", "returned_s")

    def __init__(self, every_s: float) -> None:
        """`every_s`: how long after a comparison the next is due; NEVER_S: it asks itself, and is asked for a reason
        only."""
        self._every_s = every_s
        self._failures = 0
        self.bits = 0
        """Its trees have 2 ** bits leaves, by its last answer."""
        self.due_s = 0.0 if every_s < NEVER_S else NEVER_S
        self.returned_s = 0.0
        """When it could last be reached again, or there was another reason to ask it."""
        self.compared_s: float | None = None

    def soon(self, now_s: float) -> None:
        """There is a reason to compare soon."""
        self.returned_s = now_s
        self.due_s = now_s + RETURN_S
        self._failures = 0

    def on_compared(self, now_s: float) -> None:
        """A comparison of everything has come to its end."""
        self.compared_s = now_s
        self.due_s = now_s + self._every_s
        self._failures = 0

    def on_failure(self, now_s: float) -> None:
        """It did not answer, or is not ready: try again, less and less often."""
        self._failures += 1
        self.due_s = now_s + min(_RETRY_S_MAX, RETRY_S * self._failures)

    def since_s(self, now_s: float) -> float | None:
        """Return how long ago the last comparison ended, None if there was none."""
        return None if self.compared_s is None else round(now_s - self.compared_s, 1)


class Demand:
    """A comparison that a person asked for, and how far it is; if it does not run, one that nobody asked for."""

    def __init__(self, store: str = "", partners: Iterable[int] = (), *, is_running: bool = False) -> None:
        self.store = store
        self.waiting = list(partners)
        self.ranges = self.compared = self.differing = self.sent = self.repaired = 0
        self.current = 0
        """Ranges compared with the partner whose turn it is."""
        self.failed: list[str] = []
        self.is_running = is_running
        self._tries: dict[int, int] = {}

    def may_retry(self, index: int) -> bool:
        """Return whether a partner that did not answer, or was being compared by another, is asked again."""
        self._tries[index] = tries = self._tries.get(index, 0) + 1
        return tries < _TRIES_MAX
