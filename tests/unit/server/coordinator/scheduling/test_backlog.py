"""A burst is worked off, sustained overload is rejected before anything is sent, and slow requests take turns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from support.world import Call
from unit.fakes import ManualClock

from kvnode.core.acl import make_user
from kvnode.server import messages as m
from kvnode.server.cluster.error_boundary import ErrorBoundary
from kvnode.server.coordinator.request import Request, Statistics
from kvnode.server.coordinator.scheduling.backlog import SHARE_MIN, Backlog
from kvnode.server.replica.load_meter import LoadMeter
from kvnode.server.runtime import Runtime

EACH_S = 0.005
"""Time that the node needs to start one request. It exceeds `SHARE_S`, so that the next request is queued."""
CAPACITY = 1 / EACH_S


class ManualLoop:
    """An event loop that runs one iteration at a time, on demand."""

    def __init__(self) -> None:
        self.soon: list[Callable[[], object]] = []
        self.pauses_s: list[float] = []

    def call_soon(self, fn: Callable[[], object]) -> None:
        self.soon.append(fn)

    def call_later(self, delay_s: float, fn: Callable[[], object]) -> None:
        self.pauses_s.append(delay_s)
        self.soon.append(fn)

    def iterate(self) -> None:
        soon, self.soon = self.soon, []
        for fn in soon:
            fn()


class Busy:
    """A node that can start `CAPACITY` requests a second, and its clients."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.loop = ManualLoop()
        self.statistics = Statistics(self.clock)
        self.round_s = 0.0
        self.errors = ErrorBoundary()
        loads = LoadMeter(1, self.loop.call_soon)
        self.backlog = Backlog(Runtime(self.clock, None, self.loop), self.errors, self._begin, self, loads)  # type: ignore[arg-type]
        self.calls: list[Call] = []
        self.begun: list[float] = []
        """The queueing time of each started request."""

    def _begin(self, request: Request) -> None:
        self.begun.append(self.clock.now_s - request.started_s)
        self.clock.now_s += EACH_S
        request.reply(m.Applied(request.number, b"", 0))

    def start_together(self, submit: Any) -> None:
        submit()

    def submit(self, timeout_s: float = 5.0, user: str = "") -> Call:
        """Submit one request in the same way as `Admission`, on a connection of its own."""
        call, request = self._admit(user)
        if request.started_s < self.backlog.until_s or self.backlog.open(request):
            self._begin(request)
        else:
            self.backlog.take(request, timeout_s)
        return call

    def submit_slow(self, takes_s: float, user: str = "", is_short: bool = False) -> Call:
        """Submit a slow request that runs for `takes_s`."""
        call, request = self._admit(user)

        def work() -> None:
            self.clock.now_s += takes_s
            request.reply(m.Result(request.number, {}))

        self.backlog.take_slow(request, work, is_short)
        return call

    def _admit(self, user: str) -> tuple[Call, Request]:
        self.calls.append(call := Call(len(self.calls), user=make_user(user, []) if user else None))
        self.statistics.in_flight += 1
        return call, Request(call, m.Status(call.number), "put", self.clock.now_s, self.statistics, lambda _: None)

    def pass_s(self, seconds: float, rate: float, user: str = "") -> Counter[str]:
        """Submit `rate` requests a second for `seconds` while running the loop. Return the number of each outcome."""
        first, begin_s, submitted = len(self.calls), self.clock.now_s, 0
        while (elapsed_s := self.clock.now_s - begin_s) < seconds:
            while submitted < rate * elapsed_s:
                self.submit(user=user)
                submitted += 1
            before_s = self.clock.now_s
            self.loop.iterate()
            self.clock.now_s = max(self.clock.now_s, before_s + EACH_S / 10)
        return Counter(call.code or "begun" for call in self.calls[first:] if call.reply)


def test_a_burst_is_worked_off_without_rejections() -> None:
    """This holds although the queue is non-empty for seconds."""
    node = Busy()
    calls = [node.submit() for _ in range(1000)]
    while not all(call.reply for call in calls):
        node.loop.iterate()
    assert {call.kind for call in calls} == {m.Applied}


@pytest.mark.parametrize(("times", "user"), [(2, ""), (10, ""), (10, "busy")])
def test_sustained_overload_keeps_throughput_high_and_queueing_time_bounded(times: int, user: str) -> None:
    node = Busy()
    node.pass_s(5.0, times * CAPACITY, user)
    node.begun.clear()
    outcomes = node.pass_s(2.0, times * CAPACITY, user)
    assert len(node.begun) > 0.9 * 2.0 * CAPACITY
    assert outcomes["overloaded"] > 0.5 * (times - 1) * 2.0 * CAPACITY
    assert max(node.begun) < 1.3


def test_the_busy_user_bears_the_wait_and_the_rejections() -> None:
    """R135. The busy user gains nothing from its many connections."""
    node = Busy()
    node.pass_s(5.0, 10 * CAPACITY, "busy")
    while (rejected := node.submit(user="busy")).reply is None:
        pass
    node.begun.clear()
    quiet = node.submit(timeout_s=0.1, user="quiet")
    assert (node.backlog.sheds(rejected), node.backlog.sheds(quiet)) == (True, False)
    node.loop.iterate()
    assert (rejected.code, quiet.kind) == ("overloaded", m.Applied)
    assert node.begun[1] == pytest.approx(EACH_S)


def test_users_are_served_in_turn_and_each_in_arrival_order() -> None:
    """R135."""
    node, order = Busy(), []
    node.submit()
    node.backlog._begin = lambda request: order.append(request.number)
    for user in "aaaabbc":
        node.submit(user=user)
    node.loop.iterate()
    assert order == [1, 5, 7, 2, 6, 3, 4]
    assert not node.backlog._quick._queues


def test_rejections_stop_after_an_overload() -> None:
    node = Busy()
    node.pass_s(4.0, 10 * CAPACITY)
    node.pass_s(1.0, 0.5 * CAPACITY)
    assert set(node.pass_s(2.0, 0.8 * CAPACITY)) == {"begun"}


def test_a_request_that_would_wait_over_half_its_timeout_is_rejected_immediately() -> None:
    node = Busy()
    node.pass_s(0.9, 3 * CAPACITY)
    assert len(node.backlog) > 0.5 * CAPACITY
    assert node.submit(timeout_s=0.5).code == "overloaded"
    assert node.submit(timeout_s=5.0).reply is None


def test_expired_requests_and_those_of_disconnected_clients_are_not_started() -> None:
    node = Busy()
    first, late, gone, last = node.submit(), node.submit(timeout_s=0.01), node.submit(), node.submit()
    gone.is_open = False
    node.clock.now_s += 0.02
    node.loop.iterate()
    assert (first.kind, last.kind) == (m.Applied, m.Applied)
    assert (late.code, late.outcome) == ("deadline-exceeded", "not applied")
    assert len(node.begun) == 2


def test_a_request_that_cannot_finish_in_time_is_not_started() -> None:
    """It would end with an unknown outcome, and cost as much as one that succeeds."""
    node = Busy()
    node.round_s = 0.5
    _, short, long = node.submit(), node.submit(timeout_s=0.4), node.submit(timeout_s=0.6)
    node.loop.iterate()
    assert (short.code, short.outcome) == ("deadline-exceeded", "not applied")
    assert long.kind is m.Applied


def test_fewer_requests_start_while_rounds_are_slow_but_never_none() -> None:
    """Otherwise the queue would build up between the nodes, where requests can no longer be rejected."""
    node = Busy()
    calls = [node.submit(timeout_s=100.0) for _ in range(2000)]
    node.round_s = 1.0
    counts = []
    for _ in range(40):
        before = len(node.begun)
        node.loop.iterate()
        counts.append(len(node.begun) - before)
    assert counts == sorted(counts, reverse=True)
    assert counts[-1] == SHARE_MIN
    node.round_s = 0.01
    while not all(call.reply for call in calls):
        before = len(node.begun)
        node.loop.iterate()
    assert {call.kind for call in calls} == {m.Applied}


def test_an_idle_node_queues_nothing() -> None:
    node = Busy()
    for _ in range(100):
        assert node.submit().kind is m.Applied
        node.loop.iterate()
        node.loop.iterate()
    assert not node.loop.soon
    assert max(node.begun) == 0.0


def test_a_process_pause_does_not_cause_rejections_in_a_later_burst() -> None:
    node = Busy()
    for _ in range(80):
        node.submit()
    node.clock.now_s += 20.0
    while node.loop.soon:
        node.loop.iterate()
    calls = [node.submit() for _ in range(80)]
    while node.loop.soon:
        node.loop.iterate()
    assert {call.code for call in calls} == {""}


def test_fewer_requests_start_per_iteration_while_others_are_rejected() -> None:
    node = Busy()
    node.pass_s(5.0, 10 * CAPACITY)
    counts = []
    for _ in range(30):
        while node.submit().reply is None:  # until the queue is at its limit
            pass
        before = len(node.begun)
        node.loop.iterate()
        counts.append(len(node.begun) - before)
    assert counts[-1] == SHARE_MIN


def test_a_slow_request_is_followed_by_a_pause_as_long_as_it_took() -> None:
    node = Busy()
    calls = [node.submit_slow(takes_s) for takes_s in (0.01, 0.02, 0.03, 0.04)]
    for answered in range(1, 5):
        assert sum(call.reply is not None for call in calls) == answered
        node.loop.iterate()
    assert node.loop.pauses_s == pytest.approx([0.02, 0.03]), "there is no pause while no other request waits"


@pytest.mark.parametrize(("takes_s", "at_once"), [(0.0, 32), (0.0003, 4)])
def test_short_slow_requests_run_back_to_back_within_one_slice(takes_s: float, at_once: int) -> None:
    node = Busy()
    calls = [node.submit_slow(takes_s, is_short=True) for _ in range(100)]
    assert sum(call.reply is not None for call in calls) == at_once
    node.loop.iterate()
    assert sum(call.reply is not None for call in calls) == 2 * at_once


@pytest.mark.parametrize(("other_work_s", "pages"), [(0.003, 1), (0.05, 9), (10.0, 17)])
def test_pages_get_a_share_of_long_iterations(other_work_s: float, pages: int) -> None:
    """R135. With one page for each iteration of 50 ms, a node could not serve more than 20 pages a second."""
    node = Busy()
    _, *calls = [node.submit_slow(0.003, is_short=True) for _ in range(100)]
    node.clock.now_s += other_work_s
    node.loop.iterate()
    assert sum(call.reply is not None for call in calls) == pages


def test_a_request_never_waits_behind_the_other_cost_class() -> None:
    """R135."""
    node = Busy()
    node.pass_s(5.0, 10 * CAPACITY, "busy")
    assert node.submit_slow(0.0, "busy").kind is m.Result
    scans = [node.submit_slow(0.0, "scanner") for _ in range(1000)]
    put = node.submit(timeout_s=0.1, user="scanner")
    node.loop.iterate()
    assert (put.kind, [scan.kind for scan in scans if scan.reply]) == (m.Applied, [m.Result])


def test_a_slow_request_is_not_displaced() -> None:
    """R135."""
    node = Busy()
    for _ in range(10):
        node.submit_slow(0.0, "scanner")
    assert not node.backlog.make_room(Call(0))
    assert len(node.backlog) == 9


def test_an_iteration_starts_less_than_its_share_if_the_requests_are_slow_to_parse(monkeypatch) -> None:
    """R221."""
    node = Busy()
    for _ in range(2 * int(SHARE_MIN)):
        node.submit()
    node.begun.clear()
    monkeypatch.setitem(globals(), "EACH_S", 0.06)
    node.loop.iterate()
    assert len(node.begun) == 2 < SHARE_MIN
