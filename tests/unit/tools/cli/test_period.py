"""Which moment a time of day in `--since` or `--until` means."""

from __future__ import annotations

import time as clock
from collections.abc import Iterator
from datetime import datetime, time

import pytest

from kvnode.tools.cli.period import moment_of


@pytest.fixture(autouse=True)
def central_europe() -> Iterator[None]:
    """On 27 October 2030, the clock shows 02:00 to 03:00 twice, from 00:00 to 02:00 UTC."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        clock.tzset()
        yield
    clock.tzset()


@pytest.mark.parametrize(
    ("now", "typed", "meant"),
    [
        pytest.param("27T01:10", "02:07", "27T01:07", id="the second pass"),
        pytest.param("27T01:10", "02:30", "27T00:30", id="the first pass, although the second is nearer"),
        pytest.param("27T00:40", "02:05", "27T00:05", id="before the clock is set back"),
        pytest.param("27T02:05", "02:50", "27T01:50", id="after the repeated hour"),
        pytest.param("20T22:05", "23:50", "20T21:50", id="before midnight"),
        pytest.param("20T12:00", "14:05", "20T12:05", id="the near future"),
    ],
)
def test_a_time_of_day_is_the_latest_in_the_last_hour(now: str, typed: str, meant: str) -> None:
    found = moment_of(time.fromisoformat(typed), datetime.fromisoformat(f"2030-10-{now}Z"))
    assert found == datetime.fromisoformat(f"2030-10-{meant}Z")
