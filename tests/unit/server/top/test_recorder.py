"""A node's record of its clients is bounded, loses no call, and shows each user only what it may see (R264, S18)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
from support.world_time import Scheduler, WorldClock

from kvclient.wire.handshake import PROGRAM_CHARACTERS_MAX
from kvclient.wire.top import HISTORY_MINUTES, MINUTE_MS, ClientsReply
from kvclient.wire.values import NO_VERSION
from kvnode.config import Limits
from kvnode.core.acl import User, make_user
from kvnode.core.client_load import CLIENTS_MAX, GROUPS_MAX, PROCESS, SAMPLES_MAX, Client, Sample, Tally, thin
from kvnode.core.key_sample import KEYS_KEPT
from kvnode.server import messages as m
from kvnode.server.net.connection import SocketLink
from kvnode.server.top.calls import NAME_BYTES_MAX
from kvnode.server.top.history import MINUTE_CLIENTS_MAX, History
from kvnode.server.top.recorder import METERS_PER_TICK, Recorder
from kvnode.server.top.report import LISTED_MAX, report_clients
from scripts.harness.simulator.mutants import top as mutants

ADMIN = make_user("admin", [("admin", "", "")])
SHOP = make_user("shop", [("write", "default", "cart/")])
AUDITOR = make_user("auditor", [("read", "default", "")])
EVER = m.ListClients(1, MINUTE_MS, 1 << 60)


class Node:
    """A recorder with its clock."""

    def __init__(self) -> None:
        self.clock = WorldClock(Scheduler())
        self.recorder = Recorder(self.clock)
        self.recorder.tick(self.clock.monotonic_s())
        self._owner = Mock()

    def connect(self, user: User | None = None, **hello: Any) -> SocketLink:
        link = SocketLink(self._owner, LIMITS)
        link.user, link.address, link.greeting = user, "10.0.0.7", hello  # type: ignore[assignment]
        return link

    def get(
        self, link: SocketLink, key: bytes, size_bytes: int = 0, took_s: float = 0.0, is_sampled: bool = False
    ) -> None:
        get = m.Get(1, b"default\0" + key, 0, 1, 1000, 0)
        link.meter.sent_bytes += size_bytes
        self.recorder.now_s = self.clock.monotonic_s()
        if link.meter.count(is_sampled, size_bytes, took_s):
            started_s = self.clock.monotonic_s() - took_s
            self.recorder.add(link, get, m.ItemReply(1, b"", {}), "eventual get", started_s, size_bytes, is_sampled)

    def report(self, user: User | None = None) -> ClientsReply:
        return report_clients(self.recorder, EVER, user, self.clock.wall_ms())


LIMITS = Limits()


async def test_a_user_sees_only_its_own_clients_and_an_admin_all() -> None:
    node = Node()
    node.get(node.connect(SHOP), b"cart/1")
    node.get(node.connect(AUDITOR), b"cart/2", size_bytes=1 << 20, took_s=1)
    assert {entry["user"] for entry in node.report(ADMIN)["clients"]} == {"shop", "auditor"}
    assert node.report(SHOP)["only_user"] == "shop"
    assert [entry["user"] for entry in node.report(SHOP)["clients"]] == ["shop"]


async def test_a_user_sees_no_key_that_it_may_not_read_any_more() -> None:
    node = Node()
    node.get(node.connect(SHOP), b"cart/1", size_bytes=1 << 20, took_s=1)
    assert str(node.report(SHOP)).count("cart/1") == 3  # as a sample, a slow call and a large call
    assert "cart" not in str(node.report(make_user("shop", [("read", "default", "other/")])))


async def test_a_client_is_as_old_as_its_oldest_connection() -> None:
    node = Node()
    link = node.connect(pid=1)
    node.get(link, b"k")
    node.recorder.collect()
    node.clock.monotonic_s = Mock(return_value=node.clock.monotonic_s() + 30)  # type: ignore[method-assign]
    for each in (link, node.connect(pid=1), node.connect(pid=2)):
        node.get(each, b"k")
    assert {entry["pid"]: round(entry["age_s"]) for entry in node.report()["clients"]} == {1: 30, 2: 0}


async def test_a_denied_call_counts_as_an_error_of_its_client() -> None:
    node = Node()
    link = node.connect(SHOP)
    for _ in range(5):
        node.recorder.on_rejected(link, m.Get(1, b"default\0salary", 0, 1, 1000, 0), "eventual get")
    (entry,) = node.report(ADMIN)["clients"]
    assert (entry["calls"], entry["errors"], entry["samples"][0][0][2]) == (5, 5, "salary")


async def test_a_connection_whose_token_passes_to_another_user_counts_for_that_user() -> None:
    node = Node()
    link = node.connect(SHOP)
    node.get(link, b"cart/1")
    node.recorder.collect()
    link.user = AUDITOR
    node.get(link, b"cart/1")
    assert {entry["user"]: entry["calls"] for entry in node.report()["clients"]} == {"shop": 1, "auditor": 1}


async def test_names_from_clients_are_cut_and_stay_text() -> None:
    node = Node()
    node.get(node.connect(program="a\x1b[2J\n" + "x" * 9000, pid=1 << 63, instance="i" * 9000), b"\xff" + b"k" * 9000)
    (entry,) = node.report()["clients"]
    assert entry["program"] == "a?[2J?".ljust(PROGRAM_CHARACTERS_MAX, "x")
    assert (entry["pid"], entry["instance"]) == (0, "i" * 16)
    assert entry["samples"][0][0] == ("eventual get", "default", "\ufffd".ljust(NAME_BYTES_MAX - 8, "k"), True)


async def test_an_overload_does_not_make_every_call_pay_for_a_record() -> None:
    node = Node()
    link = node.connect()
    for _ in range(40):
        node.get(link, b"k", took_s=0.5)
    node.get(link, b"worst", took_s=2)
    (entry,) = node.report()["clients"]
    assert len(entry["samples"]) == 4
    assert [call["subject"][2] for call in entry["slowest"]] == ["worst", "k", "k"]


async def test_few_calls_are_recorded_even_if_the_statistics_sample_all() -> None:
    node = Node()
    link = node.connect()
    for _ in range(200):
        node.get(link, b"k", is_sampled=True)
    (entry,) = node.report()["clients"]
    assert len(entry["samples"]) < 20
    assert sum(load for _, load in entry["samples"]) == entry["calls"] == 200


async def test_a_slow_call_does_not_stand_for_the_calls_before_it() -> None:
    node = Node()
    link = node.connect()
    for _ in range(50):
        node.get(link, b"usual")
    node.get(link, b"slow", took_s=1)
    (entry,) = node.report()["clients"]
    assert {subject[2]: load for subject, load in entry["samples"]} == {"usual": 50, "slow": 1}


async def test_the_samples_of_a_longer_period_are_those_of_the_clients_busiest_minute() -> None:
    node = Node()
    link = node.connect()
    for minute, (key, calls) in enumerate([(b"usual", 10), (b"hot", 15), (b"usual", 10), (b"usual", 10)], 1):
        for _ in range(calls):
            node.get(link, key)
        node.recorder.collect()
        node.recorder.history.begin_slot(node.clock.wall_ms() + minute * MINUTE_MS)
    (entry,) = node.report()["clients"]
    assert [subject[2] for subject, _ in entry["samples"]] == ["hot"]
    assert [load for _, load in entry["minutes"]] == [10, 15, 10, 10]


async def test_a_burst_of_one_minute_is_listed_among_more_steady_clients_than_fit_a_reply() -> None:
    node = Node()
    history = node.recorder.history
    steady = [client for client, _ in distinct_clients(3 * MINUTE_CLIENTS_MAX)]
    assert len(steady) > LISTED_MAX
    for minute in range(10):  # each steady client is among the busiest of three minutes, and has 30 calls in all
        busy = dict.fromkeys(steady[minute % 3 :: 3], 10) if minute else {steady[0]._replace(program="burst.py"): 25}
        for client, calls in busy.items():
            tally = Tally()
            tally.calls = calls
            history.add(client, tally)
        history.begin_slot(node.clock.wall_ms() + (minute + 1) * MINUTE_MS)
    clients = node.report()["clients"]
    assert [entry["calls"] for entry in clients if entry["program"] == "burst.py" and not entry["is_group"]] == [25]
    assert all(sum(load for _, load in entry["minutes"]) == entry["calls"] for entry in clients), "also in a group"


async def test_a_scan_that_blocks_the_event_loop_is_slow() -> None:
    node = Node()
    link = node.connect()
    started_s = node.recorder.now_s = node.clock.monotonic_s() - 0.3  # the node has not read its clock since then
    link.meter.count(False, 20, 0.0)
    scan = m.Scan(1, "default", "order/", [0], "", 100, m.SCAN_COUNT)
    node.recorder.add(link, scan, m.Counted(1, 5, 1, ""), "scan", started_s, 20, False)
    (entry,) = node.report()["clients"]
    assert [call["took_s"] for call in entry["slowest"]] == [pytest.approx(0.3)]


async def test_a_repeated_batch_is_not_always_sampled_by_the_same_key() -> None:
    node = Node()
    link = node.connect()
    get = m.GetMany(1, [b"default\0user/%d" % number for number in range(10)], 0, 1, 1000)
    for _ in range(20):
        link.meter.count(False, 100, 0.0)
        node.recorder.add(link, get, m.ItemsReply(1, [b""] * 10), "status", node.clock.monotonic_s(), 100, False)
    (entry,) = node.report()["clients"]
    assert len({subject[2] for subject, _ in entry["samples"]}) == 10


async def test_a_denied_request_for_a_stamp_is_shown_as_its_write() -> None:
    node = Node()
    node.recorder.on_rejected(node.connect(SHOP), m.GetTimestamp(1, b"default\0salary", 1000, NO_VERSION), "status")
    (entry,) = node.report(ADMIN)["clients"]
    assert entry["samples"][0][0] == ("eventual put", "default", "salary", False)


@pytest.mark.slow
async def test_ten_thousand_short_lived_clients_become_one_group_and_hide_no_culprit() -> None:
    node = Node()
    for pid in range(1, 10_001):
        node.get(node.connect(program="job.py", pid=pid), b"job/%d" % pid)
        if pid == 5000:
            node.get(node.connect(program="upload.py", pid=1), b"video/7", size_bytes=5 << 20)
    node.recorder.tick(node.clock.monotonic_s() + 6)
    assert node.recorder.users[""].calls == METERS_PER_TICK, "one tick must collect only a part"
    clients = sorted(node.report()["clients"], key=lambda entry: -entry["load"])
    assert [(entry["program"], entry["is_group"]) for entry in clients[:2]] == [("job.py", True), ("upload.py", False)]
    assert sum(entry["calls"] for entry in clients) == node.recorder.users[""].calls == 10_001
    assert all(len(period.tallies) <= CLIENTS_MAX for period in node.recorder.history.recent())
    assert all(len(tally.samples) <= SAMPLES_MAX for tally in node.recorder.history.recent()[-1].tallies.values())


def distinct_clients(count: int) -> Iterator[tuple[Client, Tally]]:
    for number in range(count):
        tally = Tally()
        tally.calls = 1
        yield Client("shop", f"10.0.0.{number}", f"program{number}", number, "", PROCESS), tally


def test_a_finished_minute_is_bounded_whatever_the_clients_are_called() -> None:
    history = History()
    history.begin_slot(MINUTE_MS)
    for client, tally in distinct_clients(1000):
        history.add(client, tally)
    history.begin_slot(2 * MINUTE_MS)
    (minute,) = history.between(MINUTE_MS, 2 * MINUTE_MS)
    assert len(minute.tallies) == MINUTE_CLIENTS_MAX + 2 * GROUPS_MAX + 1
    assert sum(tally.calls for tally in minute.tallies.values()) == 1000


def test_a_user_gets_only_the_past_keys_that_it_may_read() -> None:
    node = Node()
    for name in (b"default\0cart/1", b"default\0salary/ada", b"other\0cart/2"):
        node.recorder.history.keys.add(name, 5)
    assert node.report(SHOP)["keys"] == [("default", "cart/1", False, 5)], "a key has leaked"
    assert len(node.report(ADMIN)["keys"]) == 3


@pytest.mark.patches
def test_a_leak_of_past_keys_is_noticed(monkeypatch: Any) -> None:
    mutants.past_keys_ignore_the_user(monkeypatch)
    with pytest.raises(AssertionError, match="has leaked"):
        test_a_user_gets_only_the_past_keys_that_it_may_read()


def test_a_long_key_is_reported_by_its_start() -> None:
    node = Node()
    node.recorder.history.keys.add(f"store\0x{'é' * 500}".encode(), 5)
    assert node.report()["keys"] == [("store", "x" + "é" * 76, True, 5)]


def test_the_keys_of_an_hour_are_bounded() -> None:
    history = History()
    for minute in range(1, 70):
        history.begin_slot(minute * MINUTE_MS)
        for number in range(300):
            history.keys.add(b"s\0%d" % number, 1)
    assert [len(counts) for counts in history.keys_between(0, 1 << 60)] == [KEYS_KEPT] * HISTORY_MINUTES + [300]


def test_the_history_covers_one_hour() -> None:
    history = History()
    for minute in range(100, 201):
        history.begin_slot(minute * MINUTE_MS)
    assert history.first_ms == (200 - HISTORY_MINUTES) * MINUTE_MS


def test_a_timer_that_is_ahead_of_cluster_time_drops_no_recent_call() -> None:
    history = History()
    history.begin_slot(MINUTE_MS)
    history.add(*next(distinct_clients(1)))
    history.begin_slot(MINUTE_MS + 4500)
    history.begin_slot(MINUTE_MS + 5000)
    assert [len(period.tallies) for period in history.recent()] == [1, 0]


def test_the_calls_before_a_pause_are_not_among_the_last_seconds() -> None:
    history = History()
    history.begin_slot(MINUTE_MS)
    history.add(*next(distinct_clients(1)))
    history.begin_slot(MINUTE_MS + 40_000)
    assert [period.tallies for period in history.recent()] == [{}, {}]


@pytest.mark.parametrize("position", [0, 17, 99])
def test_thinning_keeps_the_total_load_and_each_heavy_sample(position: int) -> None:
    samples = [Sample("get", b"%d" % at, False, 20.0 if at == position else 1.0) for at in range(100)]
    kept = thin(samples, 8)
    assert len(kept) <= 8
    assert sum(sample.load for sample in kept) == pytest.approx(119)
    assert b"%d" % position in [sample.name for sample in kept]
