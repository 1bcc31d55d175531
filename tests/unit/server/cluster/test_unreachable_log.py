"""A node logs which nodes it cannot reach, with their addresses, the duration and the last error."""

from __future__ import annotations

import logging

import pytest

from kvnode.config import local
from kvnode.server.cluster.unreachable_log import FIRST_S, PAUSE_S_MAX, Unreachable, UnreachableLog
from kvnode.server.cluster.view import View

REFUSED: Unreachable = "db1:7401", 100.0, "connection refused"


@pytest.fixture(autouse=True)
def log_info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)


def run_ticks(unreachable: dict[int, Unreachable], *, until_s: int, begin_s: int = 100, serves: bool = False) -> None:
    log = UnreachableLog(View(local(3), 1), unreachable.get)
    for now_s in range(begin_s, until_s):
        log.tick(float(now_s), serves=serves)


def test_a_starting_node_logs_which_nodes_it_waits_for_and_why(caplog: pytest.LogCaptureFixture) -> None:
    run_ticks({0: REFUSED, 2: ("db3:7401", 100.0, "")}, until_s=100 + int(FIRST_S) + 1)
    assert caplog.messages == [
        "not serving yet, waiting for: n1 at db1:7401 for 3 s (connection refused);"
        " n3 at db3:7401 for 3 s (no reply yet)"
    ]


def test_a_serving_node_logs_the_nodes_that_it_cannot_reach(caplog: pytest.LogCaptureFixture) -> None:
    """It never lists itself."""
    run_ticks({1: REFUSED, 2: ("db3:7401", 90.0, "timed out")}, until_s=101, serves=True)
    assert caplog.messages == ["cannot reach: n3 at db3:7401 for 10 s (timed out)"]


def test_only_eight_unreachable_nodes_are_named_and_the_rest_are_counted(caplog: pytest.LogCaptureFixture) -> None:
    UnreachableLog(View(local(33), 0), lambda _: REFUSED).tick(110.0, serves=True)
    (line,) = caplog.messages
    assert line.count("connection refused") == 8
    assert line.endswith("; and 24 more")


def test_the_warning_repeats_at_growing_intervals(caplog: pytest.LogCaptureFixture) -> None:
    run_ticks({0: REFUSED}, until_s=100 + 3600)
    assert 8 < len(caplog.messages) < 16
    caplog.clear()
    run_ticks({0: REFUSED}, begin_s=10_000, until_s=10_000 + int(2 * PAUSE_S_MAX))
    assert caplog.messages


def test_a_short_outage_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    run_ticks({0: REFUSED}, until_s=100 + int(FIRST_S))
    assert caplog.messages == []
