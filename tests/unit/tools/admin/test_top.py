"""The nodes' lists of clients become one report, and one screen (R264)."""

from __future__ import annotations

from typing import Any, cast

import pytest

from kvclient.wire.top import MEMBERS_MAX, MINUTE_MS, ClientEntry, ClientsReply
from kvnode.core.client_load import PROCESS, Client, Period, Tally
from kvnode.tools.admin import top
from kvnode.tools.admin.top_screen import screen

HOUR = top.Span(1000 * MINUTE_MS, 1060 * MINUTE_MS)


def entry(pid: int, load: int = 60, key: str = "k", **fields: Any) -> ClientEntry:
    subject = ("scan", "default", key, False)
    call = {"subject": subject, "time_ms": HOUR.since_ms, "size_bytes": load, "took_s": load / 1000}
    usual = {
        "user": "shop", "address": "10.0.0.7", "program": "web.py", "pid": pid, "instance": f"i{pid}",
        "is_group": False, "calls": load, "errors": 0, "received_bytes": 0, "sent_bytes": 0, "load": load,
        "minutes": [(1000, load)], "samples": [(subject, load)], "slowest": [call, call], "largest": [call],
        "conflicts": 0, "age_s": 60.0, "members": [pid],
    }  # fmt: skip
    return cast(ClientEntry, usual | fields)


def joined(*nodes: list[ClientEntry], limit: int = 10, **options: Any) -> top.Report:
    times = {"since_ms": HOUR.since_ms, "until_ms": HOUR.until_ms, "first_ms": 0, "only_user": ""}
    replies = {f"n{at}": cast(ClientsReply, {**times, "clients": each}) for at, each in enumerate(nodes, 1)}
    return top.join(replies, {}, HOUR, limit, **options)


def test_a_client_is_one_row_even_if_the_nodes_see_different_addresses() -> None:
    (row,) = joined([entry(7, address="127.0.0.1")], [entry(7)])["clients"]
    assert (row["address"], row["calls"], row["nodes"]) == ("10.0.0.7", 120, ["n1", "n2"])


def test_containers_with_the_same_address_and_process_id_are_separate_rows() -> None:
    assert len(joined([entry(1, instance="a"), entry(1, instance="b")])["clients"]) == 2


def test_a_burst_of_one_minute_outranks_a_steady_client_with_more_calls() -> None:
    steady = entry(1, 36_000, minutes=[(1000 + minute, 600) for minute in range(60)])
    rows = joined([steady, entry(2, 6000, minutes=[(1020, 6000)])])["clients"]
    assert [(row["pid"], row["load"]) for row in rows] == [(2, 100), (1, 10)]
    assert rows[0]["peak_at"] == "1970-01-01T17:00:00Z"


@pytest.mark.parametrize(
    ("since_ms", "until_ms"),
    [(60_000, 70_000), (20_000, 70_000), (665_000, 670_000)],
    ids=["late tick", "pause", "clock ahead"],
)
def test_a_rate_of_the_last_seconds_does_not_depend_on_another_nodes_period(since_ms: int, until_ms: int) -> None:
    common = {"first_ms": 0, "only_user": ""}
    replies: dict[str, Any] = {
        "n1": {**common, "since_ms": 65_000, "until_ms": 70_000, "clients": [entry(1, 500, minutes=[])]},
        "n2": {**common, "since_ms": since_ms, "until_ms": until_ms, "clients": []},
    }
    (row,) = top.join(replies, {}, None, 10)["clients"]
    assert (row["calls_per_s"], row["load"]) == (100, 100)


def test_the_clients_with_the_most_bytes_and_errors_are_shown_however_low_their_load() -> None:
    busy = [entry(pid, 6000) for pid in range(1, 21)]
    report = joined([*busy, entry(30, errors=5), entry(40, sent_bytes=36_000)], limit=4)
    assert [row["pid"] for row in report["clients"]] == [1, 2, 30, 40]
    assert report["others"]["clients"] == 18


def test_the_client_with_the_most_conflicts_is_shown_however_low_its_load() -> None:
    report = joined([entry(1, 900), entry(2, 800, conflicts=1), entry(3, conflicts=50)], limit=2)
    assert [(row["pid"], row["conflicts"]) for row in report["clients"]] == [(1, 0), (3, 50)]
    assert report["others"]["conflicts"] == 1


def test_short_lived_processes_and_their_group_are_one_row_with_their_number() -> None:
    jobs = [entry(pid, age_s=0.0) for pid in range(100, 140)]
    group = entry(0, 1200, instance="", is_group=True, members=list(range(130, 150)))
    report = joined([entry(1, 600), entry(2), *jobs], [group])
    rows = [(row["pid"], row["processes"], row["calls"]) for row in report["clients"]]
    assert rows == [(None, 50, 3600), (1, 1, 600), (2, 1, 60)]
    assert "shop@10.0.0.7 web.py[50 processes]" in screen(report)


def test_a_group_that_has_only_one_known_process_joins_that_process() -> None:
    (row,) = joined([entry(0, instance="", is_group=True, members=[7])], [entry(7)])["clients"]
    assert (row["pid"], row["is_group"], row["calls"]) == (7, False, 120)


def test_a_process_that_is_far_busier_or_keeps_reconnecting_is_not_merged() -> None:
    jobs = [entry(pid, age_s=0.0, address=f"10.0.1.{pid}") for pid in range(100, 120)]
    reconnecting = entry(2, age_s=0.0, minutes=[(1000, 20), (1001, 20), (1002, 20)])
    rows = joined([entry(1, 6000, age_s=0.0), reconnecting, *jobs])["clients"]
    assert [(row["pid"], row["address"]) for row in rows] == [(1, "10.0.0.7"), (None, None), (2, "10.0.0.7")]


def test_the_number_of_very_many_processes_is_estimated() -> None:
    period = Period(0)
    for pid in range(2000):
        period.add(Client("shop", "10.0.0.7", "web.py", pid, "", PROCESS), Tally())
    period.shrink(0)
    (group,) = period.tallies.values()
    assert len(group.members) == MEMBERS_MAX
    (row,) = joined([entry(0, is_group=True, members=group.members)])["clients"]
    assert row["processes"] == pytest.approx(2000, rel=0.15)


def test_a_repeated_call_is_listed_once_and_a_client_at_most_three_times() -> None:
    report = joined(*([entry(1, 900), entry(2, 20, key=f"k{node}")] for node in range(5)))
    assert [call["pid"] for call in report["largest"]] == [1, 2, 2, 2]


def test_a_call_of_under_a_millisecond_does_not_show_as_zero() -> None:
    call = {"subject": ("get", "default", "k", False), "time_ms": 0, "size_bytes": 400_000, "took_s": 0.0003}
    assert " <1 ms " in screen(joined([entry(1, largest=[call])]))


def test_one_client_does_not_fill_the_list_of_slow_calls() -> None:
    assert [call["pid"] for call in joined([entry(1, 900), entry(2, 20)], limit=4)["slowest"]] == [1, 2]


@pytest.mark.parametrize(
    ("keys", "shown"),
    [
        (["hot", "hot", "user/1", "user/2"], "hot"),
        (["user/1", "user/2", "user/3"], "user/*"),
        (["user:1:name", "user:2:name", "user:3:name", "x"], "user:*"),
        (["app||cart1", "app||cart2", "app||cart3"], "app||cart*"),
        (["video/1", "video/2"], "video/*"),
        (["a", "b", "c"], "*"),
    ],
)
def test_a_client_shows_the_narrowest_key_or_prefix_with_over_a_third_of_its_load(keys: list[str], shown: str) -> None:
    _, _, key, is_prefix = top.main_subject([(("get", "default", key, False), 1.0) for key in keys])
    assert key + "*" * is_prefix == shown


def test_a_hidden_key_appears_nowhere() -> None:
    report = joined([entry(1, key="other||secret")], rename=lambda store, key: None)
    assert "secret" not in str(report)
    assert (report["clients"][0]["kind"], report["clients"][0]["store"]) == ("scan", None)


def test_a_key_cannot_forge_a_line_or_control_the_terminal() -> None:
    text = screen(joined([entry(1, key="a\n\x1b[2J")]))
    assert "a\\n\\u001b[2J" in text
    assert "\x1b" not in text


def test_the_screen_explains_groups_and_clients_without_a_name() -> None:
    text = screen(joined([entry(0, instance="", is_group=True), entry(0, program="", instance="9f2c41d07a6be513")]))
    for words in ("shop@10.0.0.7 web.py[1 process]", "] sums", "unnamed[9f2c41]", "has not sent", "are estimates"):
        assert words in text


def test_a_refreshing_screen_fits_a_small_terminal() -> None:
    report = joined([entry(pid) for pid in range(1, 21)])
    lines = screen(report, 80, 23).split("\n")
    assert len(lines) <= 23
    assert max(len(line) for line in lines if "web.py" in line) <= 80
    assert any("web.py[4]" in line for line in lines)


def test_a_span_covers_whole_minutes() -> None:
    assert top.Span.covering(150_000, 250_000) == (120_000, 300_000)
    assert top.Span.covering(120_000, 240_000) == (120_000, 240_000)
