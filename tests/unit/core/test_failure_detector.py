"""The phi accrual failure detector (Hayashibara et al. 2004), checked against tables of intervals and delays."""

from __future__ import annotations

import itertools
import math

import pytest

from kvnode.core.failure_detector import THRESHOLD, FailureDetector, compute_phi

STEADY = [1.0] * 20
JITTERY = [0.4, 1.6] * 10
SLOW = [3.0] * 20


def fed(intervals_s: list[float], *, interval_s: float = 1.0) -> tuple[FailureDetector, float]:
    """Return a detector that got heartbeats from node 1 at these intervals, and the time of the last one."""
    detector, now_s = FailureDetector(interval_s), 100.0
    detector.record_heartbeat(1, now_s)
    for pause_s in intervals_s:
        now_s += pause_s
        detector.record_heartbeat(1, now_s)
    return detector, now_s


@pytest.mark.parametrize(
    ("sigmas", "phi"), [(-9.0, 0.0), (0.0, 0.30103), (1.281552, 1.0), (2.326348, 2.0), (3.090232, 3.0), (5.612001, 8.0)]
)
def test_phi_is_the_negative_log_probability_of_an_even_later_reply(sigmas: float, phi: float) -> None:
    """The cases are quantiles of the normal distribution: at phi = 3, one delay in a thousand is longer."""
    assert compute_phi(sigmas) == pytest.approx(phi, abs=1e-4)


def test_phi_is_monotonic_and_continuous_where_the_asymptote_takes_over() -> None:
    values = [compute_phi(sigmas / 10) for sigmas in range(-100, 2000)]
    assert all(low <= high for low, high in itertools.pairwise(values))
    assert all(high - low < 9.0 for low, high in itertools.pairwise(values))
    assert math.isfinite(compute_phi(1e6))


@pytest.mark.parametrize(
    ("intervals_s", "silence_s", "is_suspected"),
    [
        (STEADY, 1.5, False),
        (STEADY, 2.3, False),
        (STEADY, 2.5, True),
        (STEADY, 60.0, True),
        (JITTERY, 2.5, False),  # The same delay is normal for this node.
        (JITTERY, 4.2, False),
        (JITTERY, 4.5, True),
        (SLOW, 4.0, False),
        (SLOW, 4.5, True),
        ([], 2.3, False),  # No interval sampled yet, so the nominal one is used.
        ([], 2.5, True),
    ],
)
def test_suspicion_depends_on_the_nodes_usual_intervals(
    intervals_s: list[float], silence_s: float, *, is_suspected: bool
) -> None:
    detector, last_s = fed(intervals_s)
    now_s = last_s + silence_s
    assert detector.suspects(now_s) == (0b010 if is_suspected else 0)
    assert (detector.phi(1, now_s) >= THRESHOLD) == is_suspected


def test_a_heartbeat_clears_the_suspicion() -> None:
    detector, now_s = fed(STEADY)
    assert detector.suspects(now_s + 9.0)
    detector.record_heartbeat(1, now_s + 9.0)
    assert not detector.suspects(now_s + 10.0)


def test_an_unknown_or_disconnected_node_is_not_suspected() -> None:
    detector, now_s = fed(STEADY)
    detector.lost(1)
    assert detector.suspects(now_s + 1e6) == 0
    assert detector.phi(1, now_s + 1e6) == 0.0
    assert detector.phi(0, now_s) == 0.0


def test_an_outage_is_not_sampled_as_an_interval() -> None:
    detector, now_s = fed(STEADY)
    detector.lost(1)
    detector.record_heartbeat(1, now_s + 3600.0)
    assert detector.suspects(now_s + 3602.5) == 0b010


def test_a_local_pause_does_not_cause_suspicion() -> None:
    detector, now_s = fed(STEADY)
    detector.discount_pause(30.0)
    assert not detector.suspects(now_s + 31.0)
    assert detector.suspects(now_s + 33.0)


def test_old_samples_are_forgotten() -> None:
    detector, now_s = fed([5.0] * 100 + [1.0] * 64)
    assert detector.suspects(now_s + 2.5)


@pytest.mark.parametrize("interval_s", [0.05, 1.0, 60.0])
def test_suspicion_scales_with_the_heartbeat_interval(interval_s: float) -> None:
    detector, now_s = fed([interval_s] * 20, interval_s=interval_s)
    assert not detector.suspects(now_s + 2.3 * interval_s)
    assert detector.suspects(now_s + 2.5 * interval_s)
