"""A node is degraded only if it is much slower than most others for a while, or has no quorum (R101)."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvclient.wire.status import NO_QUORUM, SLOW_DISK, SLOW_LOOP, SLOW_NETWORK
from kvnode.core.health import LIMITS_S, NO_QUORUM_SLOTS, RECOVERY_SLOTS, Baseline, NodeHealth

FAST = (0.002, 0.004)


def feed(
    health: NodeHealth, cause: str, samples_s: Sequence[float], others_s: Sequence[float] = FAST, quorum: bool = True
) -> list[str]:
    """Add one slot per sample, and return the verdict after each."""
    verdicts = []
    for sample_s in samples_s:
        health.add({**dict.fromkeys(LIMITS_S, 0.0), cause: sample_s}, others_s, quorum)
        verdicts.append(health.degraded)
    return verdicts


@pytest.mark.parametrize("cause", [SLOW_LOOP, SLOW_DISK, SLOW_NETWORK])
def test_a_sustained_delay_degrades_a_node_in_four_slots(cause: str) -> None:
    assert feed(NodeHealth(), cause, [0.2] * 4) == ["", "", "", cause]


def test_two_long_stalls_in_a_row_degrade_a_node() -> None:
    assert feed(NodeHealth(), SLOW_LOOP, [0.9, 0.9]) == ["", SLOW_LOOP]


@pytest.mark.parametrize("samples_s", [[60.0, 0.0, 0.0, 0.0, 0.0], [0.4, 0.4, 0.4, 0.0, 0.0], [0.09] * 5])
def test_pauses_and_small_delays_do_not_degrade_a_node(samples_s: list[float]) -> None:
    assert not any(feed(NodeHealth(), SLOW_LOOP, samples_s * 4))


@pytest.mark.parametrize(
    ("others_s", "expected"),
    [
        ((), ""),
        ((0.0,), SLOW_DISK),
        ((0.0, 0.15), ""),
        ((0.0, 0.0, 0.0, 0.3), SLOW_DISK),
        ((0.0, 0.0, 0.3, 0.3), ""),
    ],
)
def test_a_slow_node_is_degraded_only_unless_most_nodes_are_slow(others_s: tuple[float, ...], expected: str) -> None:
    assert feed(NodeHealth(), SLOW_DISK, [0.3] * 8, others_s)[-1] == expected


def test_a_node_recovers_only_after_a_run_of_good_slots() -> None:
    health = NodeHealth()
    feed(health, SLOW_DISK, [0.2] * 5)
    assert all(feed(health, SLOW_DISK, [0.07] * 20)), "below the limit, but not below half of it"
    assert all(feed(health, SLOW_DISK, [*[0.0] * (RECOVERY_SLOTS - 1), 0.2, 0.2, 0.2] * 3))
    assert not feed(health, SLOW_DISK, [0.0] * (RECOVERY_SLOTS + 3))[-1]


def test_a_degraded_node_returns_at_once_when_most_nodes_become_slow() -> None:
    health = NodeHealth()
    feed(health, SLOW_DISK, [0.2] * 5)
    assert feed(health, SLOW_DISK, [0.2], (0.2, 0.0)) == [""]
    assert health.delay_s == 0.2


def test_a_node_without_a_quorum_is_degraded_whatever_the_others_report() -> None:
    health = NodeHealth()
    verdicts = feed(health, SLOW_LOOP, [0.0] * NO_QUORUM_SLOTS, (9.0,), quorum=False)
    assert verdicts == [*[""] * (NO_QUORUM_SLOTS - 1), NO_QUORUM]
    assert feed(health, SLOW_LOOP, [0.0]) == [""]


def test_a_round_trip_counts_only_by_its_excess_over_the_recent_best() -> None:
    baseline = Baseline()
    assert baseline.excess_s(1.0) == 0.0
    baseline.add(0.125, 0.0)
    assert (baseline.excess_s(0.125), baseline.excess_s(0.5)) == (0.0, 0.375)
    baseline.add(0.5, 301.0)
    assert baseline.excess_s(0.5) == 0.375
    baseline.add(0.5, 602.0)
    assert baseline.excess_s(0.5) == 0.0
