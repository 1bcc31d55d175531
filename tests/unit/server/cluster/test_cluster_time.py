"""Cluster time follows the majority of clocks and never goes back, whatever single clocks do (R2-R5, R24)."""

from __future__ import annotations

import pytest

from kvnode.server.cluster.cluster_time import ClusterClock

HOUR_MS = 3_600_000


class Machine:
    """A wall clock and a monotonic clock that the test controls."""

    def __init__(self, ahead_ms: int = 0) -> None:
        self.now_ms, self.now_s = 1_700_000_000_000 + ahead_ms, 50.0
        self.stop_s = 0.0
        """Length of a simulated process pause right after the next reading of either clock."""

    def wall_ms(self) -> int:
        return self._read()[0]

    def machine_ms(self) -> int:
        return self.now_ms

    def monotonic_s(self) -> float:
        return self._read()[1]

    def _read(self) -> tuple[int, float]:
        now = self.now_ms, self.now_s
        stop_s, self.stop_s = self.stop_s, 0.0
        self.elapse(stop_s)
        return now

    def elapse(self, seconds: float, jump_ms: int = 0) -> None:
        self.now_s += seconds
        self.now_ms += round(seconds * 1000) + jump_ms


@pytest.fixture
def machine() -> Machine:
    return Machine()


@pytest.fixture
def steady(machine: Machine) -> ClusterClock:
    return ClusterClock(machine, 500)


# -- a single node


@pytest.mark.parametrize("pause_s", [0.0, 0.01, 0.6, 30.0, 86_400.0])
def test_a_steady_clock_is_followed_however_rarely_it_is_read(
    machine: Machine, steady: ClusterClock, pause_s: float
) -> None:
    for _ in range(5):
        machine.elapse(pause_s)
        assert steady.wall_ms() == machine.now_ms


def test_a_process_paused_between_two_readings_follows_its_clock_afterwards(machine: Machine) -> None:
    machine.stop_s = 60.0
    steady = ClusterClock(machine, 500)
    machine.elapse(1.0)
    steady.wall_ms()
    assert steady.wall_ms() == machine.now_ms
    for reading in range(4):
        machine.elapse(1.0)
        for _ in range(reading):
            steady.wall_ms()
        machine.stop_s = 60.0
        steady.wall_ms()
        steady.wall_ms()
        assert steady.wall_ms() == machine.now_ms


@pytest.mark.parametrize("read_before", [True, False])
def test_after_a_forward_jump_time_continues_from_before_the_jump(
    machine: Machine, steady: ClusterClock, read_before: bool
) -> None:
    steady.wall_ms()
    machine.elapse(0.3)
    if read_before:
        steady.wall_ms()
    right = machine.now_ms
    machine.elapse(0.0, jump_ms=300_000)
    assert steady.wall_ms() == right
    assert steady.machine_ms() == right + 300_000
    machine.elapse(2.0)
    assert steady.wall_ms() == right + 2000
    machine.elapse(1.0, jump_ms=-300_000)
    assert steady.wall_ms() == machine.now_ms


def test_a_jump_within_max_offset_is_followed(machine: Machine, steady: ClusterClock) -> None:
    machine.elapse(0.1, jump_ms=400)
    assert steady.wall_ms() == machine.now_ms


def test_a_backward_jump_is_followed_and_becomes_the_new_reference(machine: Machine, steady: ClusterClock) -> None:
    """No majority has reached the later time, so no other node depends on it."""
    steady.wall_ms()
    machine.elapse(1.0, jump_ms=-300_000)
    assert steady.wall_ms() == machine.now_ms
    right = machine.now_ms
    machine.elapse(0.0, jump_ms=200_000)  # still below its earlier reading
    assert steady.wall_ms() == right


@pytest.mark.parametrize(
    ("offsets_ms", "nodes", "is_followed"),
    [
        ([], 1, True),  # a single-node cluster
        ([300_000, 300_100], 3, True),
        ([299_800, 0], 3, True),  # two of three, including this one
        ([0, 0], 3, False),
        ([240_000, 0], 3, False),  # another clock that is wrong by a different amount
        ([], 3, False),
        ([300_000], 2, True),
        ([300_000, 0, 0, 0], 5, False),
        ([300_000, 300_000, 0, 0], 5, True),
    ],
)
def test_a_jump_is_followed_once_a_majority_of_clocks_agrees(
    machine: Machine, steady: ClusterClock, offsets_ms: list[int], nodes: int, is_followed: bool
) -> None:
    steady.wall_ms()
    machine.elapse(1.0, jump_ms=300_000)
    steady.on_offsets([(offset_ms, 0) for offset_ms in offsets_ms], nodes)
    assert (steady.wall_ms() == machine.now_ms) == is_followed


@pytest.mark.parametrize(
    ("offset_ms", "error_ms", "is_followed"),
    [(300_000, 250, True), (300_000, 251, False), (299_900, 150, True), (300_200, 30_000, False), (0, 200, False)],
)
def test_a_clock_jump_is_adopted_only_if_peer_offsets_confirm_it(
    machine: Machine, steady: ClusterClock, offset_ms: int, error_ms: int, is_followed: bool
) -> None:
    steady.wall_ms()
    machine.elapse(1.0, jump_ms=300_000)
    steady.on_offsets([(offset_ms, error_ms)], 3)
    assert (steady.wall_ms() == machine.now_ms) == is_followed


# -- several nodes that exchange heartbeats


class Cluster:
    """Nodes whose clocks the test controls. In `pass_s`, the running nodes exchange heartbeats once a second."""

    def __init__(self, *aheads_ms: int) -> None:
        self.machines = [Machine(ahead_ms) for ahead_ms in aheads_ms]
        self.disks = [0] * len(aheads_ms)
        self.nodes: list[ClusterClock | None] = [ClusterClock(machine, 500) for machine in self.machines]
        self.exchange()

    @property
    def up(self) -> list[ClusterClock]:
        return [node for node in self.nodes if node is not None]

    def exchange(self) -> None:
        for node in self.up:
            for other in self.up:
                node.learn(other.majority_time_ms())
            others = [other for other in self.up if other is not node]
            node.on_offsets([(other.machine_ms() - node.wall_ms(), 0) for other in others], len(self.nodes))

    def pass_s(self, seconds: int) -> None:
        for _ in range(seconds):
            for machine in self.machines:
                machine.elapse(1.0)
            self.exchange()

    def correct(self, *indexes: int) -> None:
        right = Machine()
        for index in indexes:
            machine = self.machines[index]
            machine.now_ms = right.now_ms + round((machine.now_s - right.now_s) * 1000)
        self.exchange()

    def stop(self, index: int) -> None:
        node = self.nodes[index]
        assert node is not None
        self.disks[index], self.nodes[index] = node.majority_time_ms(), None

    def start(self, index: int) -> None:
        self.nodes[index] = ClusterClock(self.machines[index], 500, self.disks[index])
        self.exchange()
        self.exchange()

    @property
    def aheads_ms(self) -> list[int]:
        """How far each node's time is ahead of the true time. Asserts that the nodes agree."""
        right = Machine()
        right_ms = right.now_ms + round((self.machines[0].now_s - right.now_s) * 1000)
        aheads_ms = [node.wall_ms() - right_ms for node in self.up]
        assert max(aheads_ms) - min(aheads_ms) <= 500, aheads_ms
        return aheads_ms

    def is_at(self, ahead_ms: int) -> bool:
        return all(abs(one - ahead_ms) <= 500 for one in self.aheads_ms)


@pytest.mark.parametrize("wrong_ms", [2 * HOUR_MS, 600, -600, -50 * 365 * 24 * HOUR_MS])
def test_one_clock_that_is_wrong_from_the_start_affects_no_node(wrong_ms: int) -> None:
    """R4."""
    cluster = Cluster(wrong_ms, 0, 0)
    assert cluster.is_at(0)
    cluster.pass_s(100)
    assert cluster.is_at(0)
    cluster.correct(0)
    assert cluster.is_at(0)


@pytest.mark.parametrize("aheads_ms", [(2 * HOUR_MS,) * 3, (2 * HOUR_MS, 2 * HOUR_MS, 0)])
def test_correcting_a_majority_of_clocks_one_by_one_does_not_set_time_back(aheads_ms: tuple[int, ...]) -> None:
    """R24."""
    cluster = Cluster(*aheads_ms)
    assert cluster.is_at(2 * HOUR_MS)
    for index in range(3):
        cluster.correct(index)
        cluster.pass_s(60)
    caught_up_ms = 2 * HOUR_MS - max(cluster.aheads_ms)
    assert 10_000 < caught_up_ms < 20_000, "a tenth of the time since a majority was corrected"


def test_time_is_correct_again_once_the_clocks_have_caught_up() -> None:
    cluster = Cluster(60_000, 60_000, 60_000)
    cluster.correct(0, 1, 2)
    cluster.pass_s(700)
    assert cluster.aheads_ms == [0, 0, 0]


def test_correcting_the_clocks_while_all_nodes_are_down_does_not_set_time_back() -> None:
    """R24: this holds even if one node had stopped long before."""
    cluster = Cluster(*[HOUR_MS] * 3)
    cluster.stop(2)
    cluster.pass_s(600)
    cluster.stop(0)
    cluster.stop(1)
    cluster.correct(0, 1, 2)
    cluster.start(2)
    cluster.start(1)
    assert cluster.is_at(HOUR_MS)
    cluster.start(0)
    assert cluster.is_at(HOUR_MS)


def test_a_second_forward_jump_is_followed_and_is_not_undone_either() -> None:
    cluster = Cluster(*[HOUR_MS] * 3)
    cluster.correct(0, 1, 2)
    for machine in cluster.machines:
        machine.elapse(0.0, jump_ms=3 * HOUR_MS)
    cluster.pass_s(32)
    assert cluster.is_at(3 * HOUR_MS)
    cluster.correct(0, 1, 2)
    assert cluster.is_at(3 * HOUR_MS)


def test_an_isolated_node_that_was_ahead_does_not_advance_the_others() -> None:
    """R4: no other node has confirmed its time."""
    cluster = Cluster(2 * HOUR_MS, 0, 0)
    cluster.stop(1)
    cluster.stop(2)
    cluster.start(0)
    assert cluster.is_at(2 * HOUR_MS)
    cluster.start(1)
    cluster.start(2)
    assert cluster.is_at(0)


@pytest.mark.parametrize("wrong_ms", [2 * HOUR_MS, 2000, -2000, -50 * 365 * 24 * HOUR_MS])
def test_two_of_three_nodes_with_different_clocks_agree_on_a_time_that_is_not_ahead(wrong_ms: int) -> None:
    """R4: if they were ahead of the third node, their promises would block it until that time."""
    cluster = Cluster(0, 0, 0)
    cluster.stop(2)
    cluster.pass_s(60)
    cluster.stop(0)
    cluster.machines[0].elapse(0.0, jump_ms=wrong_ms)
    cluster.start(0)
    assert cluster.is_at(0)
    cluster.pass_s(100)
    assert -11_000 < min(cluster.aheads_ms) <= max(cluster.aheads_ms) <= 0
    cluster.start(2)
    assert cluster.is_at(0)


@pytest.mark.parametrize(("nodes", "wrong"), [(1, 1), (3, 2), (3, 3), (5, 3)])
def test_brief_wrong_dates_do_not_move_time(nodes: int, wrong: int) -> None:
    """R235: their durations do not add up either."""
    cluster = Cluster(*[0] * nodes)
    for _ in range(2):
        for machine in cluster.machines[:wrong]:
            machine.elapse(0.0, jump_ms=HOUR_MS)
        cluster.pass_s(25)
        cluster.correct(*range(wrong))
        assert cluster.is_at(0)


def test_a_sleep_explains_only_one_step(machine: Machine) -> None:
    slept_s = 0.0
    clock = ClusterClock(machine, 500, slept_s=lambda: slept_s)
    clock.on_offsets([], 1)
    slept_s = 3600.0
    for behind_ms in (0, HOUR_MS):
        machine.elapse(1.0, jump_ms=HOUR_MS)
        clock.on_offsets([], 1)
        assert machine.now_ms - clock.wall_ms() == behind_ms
