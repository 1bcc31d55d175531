"""Client statistics for a time span: outcomes, latency, and gaps without a success."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvnode.testing.checker.operation import Operation, Status
from kvnode.testing.history.reporting import client_stats
from kvnode.testing.history.reporting.client_stats import SECOND_NS

MS = 1_000_000


def done(at_s: float, *, took_ms: float = 1, status: Status = "ok", mode: str = "strong") -> Operation:
    at_ns = round(at_s * SECOND_NS)
    return Operation(
        0,
        0,
        "write",
        "k",
        "v",
        mode=mode,  # type: ignore[arg-type]
        call_ns=at_ns - round(took_ms * MS),
        return_ns=None if status == "info" else at_ns,
        status=status,
    )


def test_longest_gap_includes_the_start_and_end_of_the_span() -> None:
    operations = [done(1.0), done(1.5), done(4.0)]
    assert client_stats.summary(operations, 0, 5 * SECOND_NS).gap_s == 2.5
    assert client_stats.summary(operations, 0, 10 * SECOND_NS).gap_s == 6.0
    assert client_stats.summary([], 0, 3 * SECOND_NS).gap_s == 3.0


def test_failures_and_unknown_outcomes_do_not_end_a_gap() -> None:
    operations = [done(1.0), done(2.0, status="fail"), done(3.0, status="info"), done(5.0)]
    summary = client_stats.summary(operations, 0, 5 * SECOND_NS + 1)
    assert (summary.ok, summary.failed, summary.unknown, summary.gap_s) == (2, 1, 1, 4.0)


def test_eventual_successes_do_not_end_a_strong_gap() -> None:
    operations = [done(1.0), done(2.0, mode="eventual"), done(3.0)]
    summary = client_stats.summary(operations, 0, 4 * SECOND_NS)
    assert (summary.gap_s, summary.strong_gap_s) == (1.0, 2.0)


def test_operations_are_counted_per_second() -> None:
    operations = [done(0.5), done(1.2, took_ms=900), done(1.4, mode="eventual"), done(2.9, status="fail")]
    seconds = client_stats.by_second(operations, 0, 3 * SECOND_NS)
    assert [(second.strong, second.eventual, second.failed) for second in seconds] == [(1, 0, 0), (1, 1, 0), (0, 0, 1)]
    assert seconds[1].p99_ms == 900.0
    assert seconds[2].p99_ms is None


@given(st.lists(st.floats(0, 20), max_size=30), st.integers(1, 20))
def test_seconds_add_up_to_the_summary(moments: list[float], end_s: int) -> None:
    summary = client_stats.summary([done(at_s) for at_s in moments], 0, end_s * SECOND_NS)
    assert sum(second.ok for second in summary.seconds) == summary.ok
    assert 0 <= summary.gap_s <= end_s


def test_client_pause_is_not_a_gap() -> None:
    operations = [done(1), done(2), done(9)]
    summary = client_stats.whole(operations, 0, 2 * SECOND_NS + 1, 8 * SECOND_NS, 10 * SECOND_NS)
    assert (summary.ok, summary.gap_s, len(summary.seconds)) == (3, 1, 10)


def test_outage_requires_an_operation_in_flight_and_no_success() -> None:
    operations = [done(0.5), done(4.5, took_ms=1_200, status="fail"), done(5.5)]
    seconds = client_stats.by_second(operations, 0, 7 * SECOND_NS)
    assert [number for number, second in enumerate(seconds) if second.is_outage] == [3, 4]
