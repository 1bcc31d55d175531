"""Timings that are derived from settings keep their relation to them."""

from __future__ import annotations

import pytest

from kvnode.config import Limits
from kvnode.server.cluster import timings


@pytest.mark.parametrize("commit_delay_s", [0.0, 0.02, 0.06, 0.1])
def test_an_eventual_write_waits_longer_than_a_commit_notification_is_delayed(commit_delay_s: float) -> None:
    """R7: otherwise each such write would wait, and then query the other replicas nevertheless."""
    assert commit_delay_s < timings.undecided_wait_s(Limits(commit_delay_s=commit_delay_s)) < 0.15


def test_an_eventual_write_does_not_wait_for_a_notification_that_takes_seconds() -> None:
    assert timings.undecided_wait_s(Limits(commit_delay_s=10.0)) < timings.undecided_wait_s(Limits())


def test_a_proposal_is_queried_after_its_notification_is_due_but_within_resolve_after_s() -> None:
    assert 0.5 < timings.undecided_query_s(Limits(commit_delay_s=0.5)) < 1.0
    assert timings.undecided_query_s(Limits(commit_delay_s=10.0, resolve_after_s=2.0)) == 2.0
