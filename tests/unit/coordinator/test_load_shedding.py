"""Requests that wait for this node's time: a burst is worked off, lasting overload is refused before anything is sent
(R21)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from unit.fakes import ManualClock
from world import Call

from kvclient.wire import messages as m
from kvnode.coordinator.load_shedding import SHARE_MIN, Backlog
from kvnode.coordinator.request import Request, Statistics
from kvnode.runtime import Runtime

EACH_S = 0.005
"""What a request costs the node that begins it: more than `SHARE_S`, so that the next one waits."""
CAPACITY = 1 / EACH_S


class Turns:
    """An event loop that runs a turn when it is told."""

    def __init__(self) -> None:
        self.soon: list[Callable[[], object]] = []

    def call_soon(self, fn: Callable[[], object]) -> None:
        self.soon.append(fn)

    def turn(self) -> None:
        soon, self.soon = self.soon, []
        for fn in soon:
            fn()


class Busy:
    """A node that can begin `CAPACITY` requests a second, and the clients that ask it."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.turns = Turns()
        self.statistics = Statistics(self.clock)
        self.round_s = 0.0
        self.backlog = Backlog(Runtime(self.clock, None, self.turns), self._begin, self)  # type: ignore[arg-type]
        self.calls: list[Call] = []
        self.begun: list[float] = []
        """How long each request that was begun had waited."""

    def _begin(self, request: Request, message: Any) -> None:
        self.begun.append(self.clock.now_s - request.started_s)
        self.clock.now_s += EACH_S
        request.reply(m.Applied(request.number, b"", 0))

    def start_ready(self) -> None:
        """All that can be begun now was begun."""

    def ask(self, timeout_s: float = 5.0) -> Call:
        """Bring one request, as the coordinator does."""
        self.calls.append(call := Call(len(self.calls)))
        self.statistics.in_flight += 1
        request = Request(call, call.number, "put", self.clock.now_s, self.statistics, is_forwarded=False)
        if request.started_s < self.backlog.until_s:
            self._begin(request, ())
        else:
            self.backlog.take(request, (), timeout_s)
        return call

    def pass_s(self, seconds: float, rate: float) -> Counter[str]:
        """Let clients ask at this rate, and turn after turn go by; return what became of what they asked."""
        first, begin_s, asked = len(self.calls), self.clock.now_s, 0
        while (elapsed_s := self.clock.now_s - begin_s) < seconds:
            while asked < rate * elapsed_s:
                self.ask()
                asked += 1
            before_s = self.clock.now_s
            self.turns.turn()
            self.clock.now_s = max(self.clock.now_s, before_s + EACH_S / 10)
        return Counter(call.code or "begun" for call in self.calls[first:] if call.reply)


def test_a_burst_is_worked_off_and_nobody_is_refused() -> None:
    """Although it takes two seconds, for which somebody always waits."""
    node = Busy()
    calls = [node.ask() for _ in range(1000)]
    while not all(call.reply for call in calls):
        node.turns.turn()
    assert {call.kind for call in calls} == {m.Applied}


@pytest.mark.parametrize("times", [2, 10])
def test_lasting_overload_costs_nothing_of_what_can_be_done_and_who_is_taken_waits_a_moment(times: int) -> None:
    node = Busy()
    node.pass_s(5.0, times * CAPACITY)
    node.begun.clear()
    outcomes = node.pass_s(2.0, times * CAPACITY)
    assert len(node.begun) > 0.9 * 2.0 * CAPACITY
    assert outcomes["overloaded"] > 0.5 * (times - 1) * 2.0 * CAPACITY
    assert max(node.begun) < 1.3


def test_after_an_overload_nobody_is_refused() -> None:
    node = Busy()
    node.pass_s(4.0, 10 * CAPACITY)
    node.pass_s(1.0, 0.5 * CAPACITY)
    assert set(node.pass_s(2.0, 0.8 * CAPACITY)) == {"begun"}


def test_who_would_wait_longer_than_half_of_his_timeout_is_refused_at_once() -> None:
    node = Busy()
    node.pass_s(0.9, 3 * CAPACITY)
    assert len(node.backlog) > 0.5 * CAPACITY
    assert node.ask(timeout_s=0.5).code == "overloaded"
    assert node.ask(timeout_s=5.0).reply is None


def test_nothing_is_begun_for_who_has_gone_or_whose_time_is_up() -> None:
    node = Busy()
    first, late, gone, last = node.ask(), node.ask(timeout_s=0.01), node.ask(), node.ask()
    gone.is_open = False
    node.clock.now_s += 0.02
    node.turns.turn()
    assert (first.kind, last.kind) == (m.Applied, m.Applied)
    assert (late.code, late.outcome) == ("deadline-exceeded", "not applied")
    assert len(node.begun) == 2


def test_what_could_not_be_done_in_time_is_not_begun() -> None:
    """It would end as an unknown outcome, and cost as much as one that is done."""
    node = Busy()
    node.round_s = 0.5
    _, short, long = node.ask(), node.ask(timeout_s=0.4), node.ask(timeout_s=0.6)
    node.turns.turn()
    assert (short.code, short.outcome) == ("deadline-exceeded", "not applied")
    assert long.kind is m.Applied


def test_fewer_begin_while_what_was_begun_takes_long_but_some_always() -> None:
    """Else the queue would stand between the nodes, where nobody can refuse."""
    node = Busy()
    calls = [node.ask(timeout_s=100.0) for _ in range(2000)]
    node.round_s = 1.0
    counts = []
    for _ in range(40):
        before = len(node.begun)
        node.turns.turn()
        counts.append(len(node.begun) - before)
    assert counts == sorted(counts, reverse=True)
    assert counts[-1] == SHARE_MIN
    node.round_s = 0.01
    while not all(call.reply for call in calls):
        before = len(node.begun)
        node.turns.turn()
    assert {call.kind for call in calls} == {m.Applied}


def test_a_node_that_is_not_busy_lets_nobody_wait() -> None:
    node = Busy()
    for _ in range(100):
        assert node.ask().kind is m.Applied
        node.turns.turn()
        node.turns.turn()
    assert not node.turns.soon
    assert max(node.begun) == 0.0


def test_a_pause_of_the_process_says_nothing_of_later_bursts() -> None:
    node = Busy()
    for _ in range(80):
        node.ask()
    node.clock.now_s += 20.0
    while node.turns.soon:
        node.turns.turn()
    calls = [node.ask() for _ in range(80)]
    while node.turns.soon:
        node.turns.turn()
    assert {call.code for call in calls} == {""}


def test_fewer_begin_while_others_are_refused_for_these_hear_of_it_once_a_turn() -> None:
    node = Busy()
    node.pass_s(5.0, 10 * CAPACITY)
    counts = []
    for _ in range(30):
        while node.ask().reply is None:  # until the queue is as long as may be
            pass
        before = len(node.begun)
        node.turns.turn()
        counts.append(len(node.begun) - before)
    assert counts[-1] == SHARE_MIN
