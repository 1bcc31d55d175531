"""The follower backs off from a lasting cost, and not from a single one."""

from __future__ import annotations

import pytest

from kvnode.tools.bulk.continuous.schedule import Cost, Schedule

LATE = Cost(paused_s=0.2, round_trip_s=0.001)
COPY = Cost(open_s=1, copiers=("n1",))


@pytest.mark.parametrize(
    ("costs", "interval_s"),
    [
        ([LATE, LATE], 10),
        ([LATE, LATE, LATE], 20),
        ([LATE, LATE, LATE, Cost()], 10),
        ([Cost(paused_s=0.2, round_trip_s=0.2)], 20),
        ([Cost(paused_s=5, round_trip_s=5)], 60),
        ([Cost(paused_s=0, round_trip_s=0.2)], 10),
        ([COPY], 10),
        ([COPY, COPY], 60),
        ([Cost(open_s=30)], 10),
        ([Cost(open_s=30)] * 2, 30),
    ],
)
def test_the_interval_follows_the_recent_costs(costs, interval_s):
    schedule = Schedule(10)
    for cost in costs:
        schedule.note(cost)
    assert (schedule.interval_s, bool(schedule.warning)) == (pytest.approx(interval_s), interval_s > 10)
    assert schedule.retry_s == pytest.approx(interval_s if interval_s > 10 else 2)
