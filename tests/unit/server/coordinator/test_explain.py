"""The SCAN, EXPLAIN and STATUS requests."""

from __future__ import annotations

from typing import Any

import pytest
from support.fixed_schedules import catch, isolated, propose_and_die, put, settle, trio
from support.world import Call, World, name_of

from kvclient.wire.values import body_content
from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.cluster.generation import PERIOD_S
from kvnode.server.coordinator import page
from kvnode.server.coordinator.strong.recovery import STARTUP_GRACE_S

KEYS = ["", "a", "a/1", "a/2", "ab", "b", "é", "éa", "ê", "z", "\U0001f600", "\U0001f600x"]


def scanned(world: World, prefix: str = "", *, at: int = 0, after: str = "", limit: int = 1000) -> list[str]:
    """Scan all partitions at one node, and return the keys of all pages."""
    keys: list[str] = []
    while True:
        page = scan_page(world, prefix, at=at, after=after, limit=limit)
        rows, more = page.reply.rows, page.reply.more
        assert len(rows) <= limit
        keys += [key for key, _ in rows]
        if not more:
            return keys
        after = keys[-1]


def scan_page(
    world: World, prefix: str = "", *, at: int = 0, after: str = "", limit: int = 1000, values: int = 1
) -> Call:
    call = world.request(at, m.Scan, "default", prefix, list(range(16)), after, limit, values)
    world.run()
    assert call.kind is m.Page
    return call


def filled() -> World:
    world = World(3)
    for key in KEYS[1:]:
        put(world, key.encode(), 0, key)
    settle(world)
    return world


@pytest.mark.sampled(8)
@pytest.mark.parametrize("limit", [1, 2, 3, 1000])
@pytest.mark.parametrize("prefix", ["", "a", "a/", "é", "\U0001f600", "z", "nothing"])
def test_pages_merge_the_partitions_in_key_order(prefix: str, limit: int) -> None:
    world = filled()
    expected = sorted((key for key in KEYS[1:] if key.startswith(prefix)), key=str.encode)
    for at in range(3):
        assert scanned(world, prefix, at=at, limit=limit) == expected


def test_a_scan_resumes_after_a_key_that_need_not_exist() -> None:
    world = filled()
    assert scanned(world, after="a/15") == sorted((k for k in KEYS[1:] if k.encode() > b"a/15"), key=str.encode)
    assert scanned(world, "a", after="0") == ["a", "a/1", "a/2", "ab"]
    assert scanned(world, "a", after="zz") == []


def test_a_scan_returns_values_only_on_request() -> None:
    world = filled()
    assert {bool(body_content(body)) for _, body in scan_page(world).reply.rows} == {True}
    assert {bool(body) for _, body in scan_page(world, values=0).reply.rows} == {False}


def test_a_scan_returns_only_keys_of_its_store() -> None:
    world = World(3)
    for store in ("default", "defaul", "default2"):
        now = world.now_ms()
        name = f"{store}\0k-{store}".encode()
        world.request(0, m.Mutate, name, b"session1", 1, 1, 0, now, now + 1000, m.PUT, 0, "", b"\0v", 0, 0)
        world.run()
    assert scanned(world) == ["k-default"]


def test_deleted_and_expired_keys_are_hidden() -> None:
    world = filled()
    put(world, b"v", 0, "short", ttl_ms=1000)
    world.delete("a", 0)
    world.write("b", None, 0, w=3)
    settle(world)
    assert not {"a", "b"} & set(scanned(world))
    assert "short" in scanned(world)
    world.run(2.0)
    assert "short" not in scanned(world)


def test_a_scan_includes_the_overlay_and_commits_that_are_only_in_memory() -> None:
    world = filled()
    world.write("e", b"eventual", 0, w=3)
    put(world, b"new", 0, "a")
    settle(world)
    rows = dict(scan_page(world, at=1).reply.rows)  # type: ignore[index]
    assert body_content(rows["e"]) == b"\0eventual"
    assert body_content(rows["a"]) == b"\0new"


def test_a_scan_never_returns_an_undecided_proposal() -> None:
    world = filled()
    propose_and_die(world, 1, lambda: world.put("fresh", b"v", 1))
    with isolated(world, 1):
        world.run(STARTUP_GRACE_S + 1.0)
        assert "fresh" not in scanned(world, at=1)


@pytest.mark.reaches("read-repair-lacks-record")
def test_a_scan_includes_a_key_stored_by_read_repair() -> None:
    world, a, _, c = trio()
    with isolated(world, c):
        put(world, b"v", a)
        settle(world)
    assert scanned(world, at=c) == []
    assert world.read("k", c) == b"v"
    settle(world)
    assert scanned(world, at=c) == ["k"]


def test_a_page_of_large_values_ends_early_and_the_scan_continues() -> None:
    world = World(3)
    for number in range(8):
        put(world, bytes(300_000), 0, f"k{number}")
    settle(world)
    first = scan_page(world)
    assert len(first.reply.rows) < 8
    assert first.reply.more == 1
    assert scanned(world) == [f"k{number}" for number in range(8)]


@pytest.mark.patches
def test_a_scan_over_tombstones_ends_pages_with_a_cursor(monkeypatch: pytest.MonkeyPatch) -> None:
    """The work per page is bounded."""
    monkeypatch.setattr(page, "STEPS", 5)
    monkeypatch.setattr("kvnode.server.replica.gaps.Gaps.add", lambda *arguments: None)  # every tombstone must be read
    world = World(3)
    keys = [f"k{number:02}" for number in range(40)]
    for key in keys:
        put(world, b"v", 0, key)
    for key in keys[3:35]:
        world.delete(key, 0)
        world.run()
    settle(world)
    after, found, pages, more = "", [], 0, m.MORE
    while more:
        reply = scan_page(world, after=after, limit=4, values=m.SCAN_VALUES).reply
        assert reply is not None
        rows, more = reply.rows, reply.more
        assert rows or not more
        pages, after = pages + 1, rows[-1][0] if rows else after
        found += [key for key, _ in (rows[:-1] if more == m.MORE_AFTER_CURSOR else rows)]
    assert found == keys[:3] + keys[35:]
    assert pages >= 8


# -- fairness


def test_slow_requests_run_one_per_iteration_and_round_robin_by_client() -> None:
    world = World(3)
    order: list[str] = []

    class Client(Call):
        def __init__(self, name: str) -> None:
            super().__init__(0)
            self.name = name

        def send(self, message: Any) -> bool:
            order.append(self.name)
            return True

        __hash__ = object.__hash__

    greedy, modest = Client("greedy"), Client("modest")
    node = world.hosts[0].node
    node.on_batch(greedy, [m.Status(0) for _ in range(50)])
    node.on_batch(modest, [m.Status(1), m.Get(2, name_of("k"), 0, 1, 1000, 0), m.AntiEntropyRequest(3, 0, "")])
    assert order == ["greedy", "modest"], "only one slow request and the get run immediately"
    assert greedy.requests == 49, "queued requests count as in flight"
    world.run()
    assert order[2:6] == ["greedy", "modest", "greedy", "modest"]
    node.on_batch(greedy, [m.Status(0) for _ in range(50)])
    greedy.is_open = False
    world.run()
    assert greedy.requests == node.statistics.in_flight == 0


# -- explain


def explained(world: World, at: int = 0) -> dict[str, Any]:
    call = world.request(at, m.Explain, name_of("k"))
    world.run(1.2)
    assert call.kind is m.Result
    stats: dict[str, Any] = call.reply.stats
    return stats


def test_explain_reports_every_replica_and_whether_they_agree() -> None:
    world, a, _, _ = trio()
    stats = explained(world)
    assert (stats["key"], stats["store"], stats["agree"]) == ("k", "default", True)
    assert "absent" in stats["strong_read"]
    put(world, b"v", a)
    settle(world)
    stats = explained(world)
    assert stats["agree"]
    assert "in one round trip" in stats["strong_read"]
    assert [bool(replica["committed"]) for replica in stats["replicas"]] == [True] * 3
    assert [replica["settled"] for replica in stats["replicas"]] == [False] * 3
    assert not stats["strong_read"].endswith("deleted")
    world.delete("k", a)
    settle(world)
    assert explained(world)["strong_read"].endswith(": deleted")


def test_explain_names_the_replicas_that_do_not_reply() -> None:
    world, a, b, c = trio()
    put(world, b"v", a)
    world.crash(b)
    catch(world, m.Read, target=c)
    stats = explained(world, a)
    names = [world.config.nodes[index].id for index in (a, b, c)]
    by_name = {replica["node"]: replica for replica in stats["replicas"]}
    assert by_name[names[1]]["error"] == "not connected"
    assert by_name[names[2]]["error"] == "no reply in time"
    assert (stats["agree"], stats["differ"]) == (False, False)
    assert "too few" in stats["strong_read"]


def test_explain_reports_an_overlay_and_undecided_proposals() -> None:
    world, a, _, c = trio(old=b"old")
    world.write("k", b"w", a, w=3)
    world.run()
    assert "an eventual write" in explained(world)["strong_read"]
    propose_and_die(world, c, lambda: world.put("k", b"maybe", c))
    stats = explained(world)
    assert (stats["agree"], stats["differ"]) == (False, True)
    assert sum(replica["accepted"] is not None for replica in stats["replicas"]) == 1


def test_explain_reports_the_size_and_expiry_of_a_value() -> None:
    world, a, _, _ = trio()
    world.write("k", b"v", a, w=3, ttl_ms=5000)
    world.run()
    now_ms = world.hosts[a].clock.wall_ms()
    overlay = explained(world)["replicas"][0]["overlay"]
    assert overlay["value"] == "1 byte"
    assert 0 < overlay["expires_ms"] - now_ms <= 5000
    put(world, b"old", a)
    settle(world)
    committed = explained(world)["replicas"][0]["committed"]
    assert committed["value"] == "3 bytes"
    assert "expires_ms" not in committed


def test_explain_modifies_nothing() -> None:
    world, _a, _, _ = trio(old=b"v")
    world.run(PERIOD_S + 3.0)  # the commit has reached the disks
    before = [host.engine.disk.rows.copy() for host in world.hosts]
    explained(world)
    assert [host.engine.disk.rows for host in world.hosts] == before


# -- status


def test_status_counts_operations() -> None:
    world = World(3, store=StoreConfig("default", replicas=3))
    a = world.owners("k")[0]
    put(world, b"v", a)
    world.read("k", a)
    world.crash((a + 1) % 3)
    call = world.request(a, m.Status)
    world.run()
    stats = call.reply.stats
    assert stats["ops"]["strong put"] == 1
    assert stats["ops"]["strong get"] == 1
    assert sorted(stats["peers"].values()) == ["down", "up"]
    assert stats["syncs"] > 0
    assert stats["in_flight"] == 1  # this request


def test_status_requests_are_not_counted_as_operations() -> None:
    world = World(3)
    for _ in range(20):
        call = world.request(0, m.Status)
        world.run(1.0)
    stats = call.reply.stats
    assert (stats["ops"], stats["ops_per_s"]) == ({}, 0.0)
    assert world.hosts[0].node.statistics.completed == 0
