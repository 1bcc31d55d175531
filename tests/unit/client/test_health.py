"""Deriving from the nodes' status reports whether every partition has a quorum."""

from __future__ import annotations

import itertools
import pickle
from typing import Any

import pytest

import kvclient
from kvclient.health import Health, evaluate
from kvclient.net.routing.routing_table import Table
from kvnode.server import messages as m

NAMES = ["n1", "n2", "n3", "n4", "n5"]
LIMITS = {"value_bytes_max": 1, "timeout_s": 1, "timeout_s_max": 1, "scan_page_max": 1, "max_offset_ms": 1}


def table(nodes: int, **stores: dict[str, int]) -> Table:
    orders = [[*range(first, nodes), *range(first)] for first in range(nodes)]
    return Table(
        {
            "name": "n1",
            "cluster": "test",
            "epoch": 0,
            "partitions": nodes,
            "preference": orders,
            "nodes": [[name, "127.0.0.1", 1] for name in NAMES[:nodes]],
            "stores": {"default": {"replicas": min(3, nodes), "q1": 2, "q2": 2}, **stores},
            "zones": {},
            "added_stores": [],
            "limits": LIMITS,
        }
    )


def serving(names: str, sees: str | None = None) -> dict[str, dict[str, Any]]:
    """Build the status of serving nodes, given as digits, each connected to the nodes in `sees`."""
    peers = {f"n{digit}": "up" for digit in (names if sees is None else sees)}
    return {f"n{digit}": {"state": "serving", "peers": peers} for digit in names}


def check(table: Table, stats: dict[str, dict[str, Any]], *stores: str) -> Health:
    return evaluate(table, stores or ("default",), stats)


def test_all_nodes_up_is_healthy_with_an_empty_reason() -> None:
    health = check(table(3), serving("123"))
    assert health == Health(True, 3, 0, dict.fromkeys(NAMES[:3], "serving"), "")


def test_degraded_nodes_are_named_without_changing_the_released_tuple() -> None:
    stats = serving("123")
    stats["n2"]["degraded"] = "slow-disk"
    health = check(table(3), stats)
    assert tuple(health) == (True, 3, 0, dict.fromkeys(NAMES[:3], "serving"), "")
    assert health.degraded == pickle.loads(pickle.dumps(health)).degraded == {"n2": "slow-disk"}
    assert "slow-disk" in repr(health)


@pytest.mark.parametrize("up", ["12", "13", "23", "1", "2", "3", ""])
def test_a_majority_is_necessary_and_sufficient(up: str) -> None:
    health = check(table(3), serving(up))
    assert (health.ok, health.without_quorum) == ((True, 0) if len(up) == 2 else (False, 3))
    assert health.ok or "is unreachable" in health.reason


def test_mutually_partitioned_nodes_have_no_quorum() -> None:
    stats = {name: {"state": "serving", "peers": {}} for name in NAMES[:3]}
    health = check(table(3), stats)
    assert not health.ok
    assert "not connected to each other" in health.reason


@pytest.mark.parametrize("state", ["silent", "down"])
def test_a_suspected_peer_does_not_count(state: str) -> None:
    stats = {"n1": {"state": "serving", "peers": {"n2": state, "n3": "down"}}}
    assert not check(table(3), stats).ok
    stats["n1"]["peers"]["n3"] = "up"
    assert check(table(3), stats).ok


def test_one_reachable_node_connected_to_a_majority_is_enough() -> None:
    assert check(table(3), {"n3": {"state": "serving", "peers": {"n1": "up"}}}).ok


@pytest.mark.parametrize("state", ["joining", "draining", "unreachable"])
def test_nodes_that_are_not_serving_provide_no_quorum(state: str) -> None:
    stats = {name: {"state": state, "peers": dict.fromkeys(NAMES, "up")} for name in NAMES[:3]}
    health = check(table(3), stats)
    assert not health.ok
    assert health.nodes["n1"] == state


def test_each_partition_is_checked_against_its_own_replicas() -> None:
    for up in itertools.combinations("12345", 3):
        health = check(table(5), serving("".join(up)))
        orders = [{(first + step) % 5 + 1 for step in range(3)} for first in range(5)]
        assert health.without_quorum == sum(len(order & {int(digit) for digit in up}) < 2 for order in orders)


def test_each_store_is_checked_against_its_own_quorums() -> None:
    cluster = table(3, all={"replicas": 3, "q1": 1, "q2": 3}, one={"replicas": 1, "q1": 1, "q2": 1})
    stats = serving("12")
    assert check(cluster, stats).ok
    assert not check(cluster, stats, "default", "all").ok
    assert check(cluster, stats, "one").without_quorum == 1
    assert check(cluster, stats, "a store that the cluster does not name").ok


async def test_health_queries_every_node(cluster: Any, kv: kvclient.Kv) -> None:
    assert (await kv.health()).ok
    assert len(cluster.requests(m.Status)) == 3
    await cluster.nodes[2].stop()
    for node in cluster.nodes[:2]:
        node.rule = lambda message: m.Result(message.number, {"state": "serving", "peers": {"n1": "up", "n2": "up"}})
    assert (await kv.health()).ok
    states = {name: stats["state"] for name, stats in (await kv.status()).items()}
    assert list(states.items()) == [("n1", "serving"), ("n2", "serving"), ("n3", "unreachable")]
    cluster.nodes[1].rule = lambda message: "hold"
    cluster.nodes[0].rule = lambda message: m.Result(message.number, {"state": "serving", "peers": {"n2": "silent"}})
    health = await kv.health(["default", "users"], timeout=0.05)
    assert not health.ok
    assert health.nodes == {"n1": "serving", "n2": "unreachable", "n3": "unreachable"}


@pytest.mark.parametrize(("state", "is_ok"), [("unreachable", True), ("paused", False), ("down", False)])
def test_a_node_known_to_be_down_does_not_count_even_if_peers_report_it_up(state: str, is_ok: bool) -> None:
    stats = serving("12", sees="123") | {"n3": {"state": state}}
    del stats["n2"]
    assert evaluate(table(3), ["default"], stats | {"n2": {"state": state}}).ok is is_ok
