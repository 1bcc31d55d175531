"""The resolver: proposals of which this node hears no more are decided (R32, R65).

Decides: when a proposal counts as left behind, who of its owners decides it first, and how often it is tried again.
Leaves to others: the question what became of it (`decisions`), the round (`strong`), and what that may cost (the repair
budget).

A coordinator that dies leaves proposals that are chosen and were acknowledged, and nobody has heard of it; or that are
not.  After `_ASK_AFTER_S` an owner asks the others, which mostly tells.  What is left blocks eventual writes and
purges: an owner that has had it for `resolve_after_s` runs an identity round; the others wait longer, each in its turn,
so that they do not outbid one another.

Bounds: `undecided_max` keys are noted and as many wait for their turn; what is beyond that, or was accepted in an
earlier life, is found by the row walk.
"""

from __future__ import annotations

import heapq
from functools import partial
from itertools import islice
from typing import Any

from kvclient.wire import messages as m
from kvnode.cluster.peers import Link
from kvnode.cluster.repair_budget import RepairBudget
from kvnode.cluster.view import View
from kvnode.config import Limits
from kvnode.coordinator.strong.recovery import Recovery
from kvnode.coordinator.strong.rounds import Strong
from kvnode.core.model.operation import ACCEPT_AGAIN, RESOLVE, Result
from kvnode.core.model.record import KeyState
from kvnode.replica.register_cache import Registers
from kvnode.runtime import Runtime

_ASK_AFTER_S = 0.2
"""Ten times what a mark usually takes."""
_SLACK = 4.0
"""How many times as long as a round nobody asks: where all are busy, marks are late, too."""
_TURNS_S = 2.0
"""How much longer each next owner waits than the one before it in the preference list."""
_RETRY_S, _RETRY_MAX_S = 2.0, 60.0
_LOOKED_AT_MAX = 128
"""Keys examined in one sweep."""
_ROUNDS_MAX = 32
"""Rounds that run at the same time."""
_ROUND_BYTES = 1024
"""What a round is reckoned to cost, beside the record."""
_BELOW_MAX = 1024
"""Records below a floor that wait for the repair budget."""
_BELOW_TOGETHER = 32
"""Of these begun in one turn of the loop."""
_BELOW_S_MIN = 0.01


class Resolver:
    """Decides what was accepted here and is not known to be chosen."""

    def __init__(
        self,
        view: View,
        registers: Registers,
        strong: Strong,
        decisions: Recovery,
        budget: RepairBudget,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._view = view
        self._registers = registers
        self._strong = strong
        self._decisions = decisions
        self._budget = budget
        self._clock, self._timers, self._rng = runtime.clock, runtime.timers, runtime.rng
        self._after_s = limits.resolve_after_s
        self._keys_max = limits.undecided_max
        self._due: list[tuple[float, bytes]] = []
        self._tries: dict[bytes, int] = {}
        """Keys that wait for their turn or have a round, and how many rounds each has had."""
        self._asked: set[bytes] = set()
        """Keys of whose proposal the others are asked what became."""
        self._running = 0
        self.resolved = 0
        self._below: dict[bytes, None] = {}
        """Keys whose record met a floor, and that wait for the repair budget; the oldest first."""
        self._is_armed = False

    def on_row(self, key: bytes, image: KeyState) -> None:
        """Take a row that the row walk has met."""
        if image.accepted_ballot:
            self.ask(key)

    @property
    def has_room(self) -> bool:
        """True while the row walk may bring more."""
        return len(self._tries) < self._keys_max and self._decisions.has_room

    def tick(self, now_s: float) -> None:
        """Give their turn to keys that have waited long enough."""
        undecided = self._registers.undecided
        undecided.now_s = now_s
        if self._decisions.has_room:
            after_s = max(min(self._after_s, _ASK_AFTER_S), _SLACK * self._strong.round_s)
            for key in undecided.oldest(now_s - after_s, _LOOKED_AT_MAX):
                self.ask(key)
        due = self._due
        for _ in range(_LOOKED_AT_MAX):
            if not due or due[0][0] > now_s or self._running >= _ROUNDS_MAX:
                return
            key = due[0][1]
            image = self._registers.get(key).latest
            if image.accepted_ballot and not self._budget.take(_ROUND_BYTES + len(image.accepted.body)):
                return
            heapq.heappop(due)
            if image.accepted_ballot:
                self._decide(key, now_s)
            else:
                del self._tries[key]

    def ask(self, key: bytes) -> None:
        """Find out what became of a key's proposal, unless that is under way or the proposal is young."""
        is_known = key in self._tries or key in self._registers.undecided
        if not is_known and self._decisions.has_room and self._view.of_key(key).is_local:
            self._asked.add(key)
            self._decisions.check_status(key, partial(self._on_answer, key))

    def _on_answer(self, key: bytes, is_known: bool) -> None:
        self._asked.discard(key)
        if not self._registers.get(key).latest.accepted_ballot:
            self.resolved += is_known
        elif key not in self._tries and key not in self._registers.undecided and len(self._tries) < self._keys_max:
            self._add(key)

    def _add(self, key: bytes) -> None:
        owners = self._view.of_key(key).owners
        turn_s = _TURNS_S * (owners.index(self._view.local) + 0.5 * self._rng.random())
        self._tries[key] = 0
        self._wait(key, self._clock.monotonic_s(), max(0.0, self._after_s - _ASK_AFTER_S) + turn_s)

    def _wait(self, key: bytes, now_s: float, delay_s: float) -> None:
        heapq.heappush(self._due, (now_s + delay_s, key))

    def _decide(self, key: bytes, now_s: float) -> None:
        """Run an identity round.  A quorum of the others may answer it without a word of the proposal: then that is
        dead, and still here.  So the next round has what they know accepted again, by this node too."""
        self._running += 1
        kind = ACCEPT_AGAIN if self._tries[key] else RESOLVE
        if not self._strong.resolve(key, self._view.of_key(key), kind, partial(self._on_result, key)):
            self._running -= 1
            self._wait(key, now_s, _RETRY_S)  # the key is busy: whoever works on it decides it on the way

    def _on_result(self, key: bytes, result: Result) -> None:
        self._running -= 1
        if not self._registers.get(key).latest.accepted_ballot:
            self.resolved += 1
            del self._tries[key]
            return
        self._tries[key] = tries = self._tries[key] + 1
        longest_s = min(_RETRY_MAX_S, _RETRY_S * 2.0 ** min(tries, 16))
        self._wait(key, self._clock.monotonic_s(), longest_s * (0.5 + 0.5 * self._rng.random()))

    # -- records below a floor

    def on_below_floor(self, link: Link, below: m.BelowFloor) -> None:
        """A commit met a floor: the record is accepted once more, above it (R12); unless it was purged meanwhile.

        It waits its turn when the repair budget is spent: it often is, by the very record that met the floor, and
        would be by the next one.  Beyond `_BELOW_MAX` it is left to the next read or comparison.
        """
        key = below.key
        self._registers.get(key)  # raises MessageError for what is no key
        if len(self._below) < _BELOW_MAX:
            self._below[key] = None
        self._accept_below()

    def _accept_below(self) -> None:
        for key in list(islice(self._below, _BELOW_TOGETHER)):
            image = self._registers.known(key)
            is_wanted = bool(image.committed_ballot) and not image.settled
            if is_wanted and not self._budget.take(_ROUND_BYTES + len(image.committed.body)):
                break
            del self._below[key]
            if is_wanted:
                self._strong.resolve(key, self._view.of_key(key), ACCEPT_AGAIN)
        if self._below and not self._is_armed:
            self._is_armed = True
            self._timers.call_later(max(_BELOW_S_MIN, self._budget.wait_s()), self._on_budget)

    def _on_budget(self) -> None:
        self._is_armed = False
        self._accept_below()

    def stats(self) -> dict[str, Any]:
        """Return what STATUS shows of it."""
        undecided = self._registers.undecided
        return {
            "undecided": len(undecided) + len(self._asked) + len(self._tries),
            "resolved": self.resolved,
            "overflowed": undecided.overflowed,
        }
