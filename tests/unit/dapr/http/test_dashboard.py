"""The hot keys, latency, errors and events that the live page derives from the nodes' status reports."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from kvnode.dapr.errors import StateError
from kvnode.dapr.http.dashboard import error_rate, latency_delta, node_p99_ms, p99_ms, visible_hot_keys, visible_usage
from kvnode.dapr.http.node_events import node_events
from kvnode.dapr.http.request import proxy_header
from kvnode.dapr.http.visibility import Visibility
from kvnode.dapr.settings import DaprStore, GatewaySettings

SETTINGS = GatewaySettings((), "c", {"shop": DaprStore("shop", "a", "app||"), "bare": DaprStore("bare", "b")})


def test_hot_keys_are_limited_to_accessible_keys_and_summed_over_nodes() -> None:
    hidden = [("a", "k"), ("a", "other||k"), ("a", "app||actor||k"), ("b", "app||k"), ("shop", "app||k")]
    node = {"hot": [{"store": s, "key": key, "per_s": 2} for s, key in [*hidden, ("a", "app||k"), ("b", "\u202ek")]]}
    assert visible_hot_keys([node, node, {"state": "unreachable"}], Visibility(SETTINGS, is_open=True)) == [
        {"store": "shop", "key": "k", "per_s": 4},
        {"store": "bare", "key": "\u202ek", "per_s": 4},
    ]


def test_usage_is_limited_to_accessible_stores_and_says_what_is_missing() -> None:
    stores = {
        name: {"bytes": size, "complete": name != "a", "requests": 0} for size, name in enumerate(["a", "b", "shop"])
    }
    usage = {"stores": stores, "others": {"keys": 1}, "not_counted": {"n2": "no connection"}}
    assert visible_usage(usage, Visibility(SETTINGS, is_open=True)) == {
        "stores": [{"store": "bare", **stores["b"]}, {"store": "shop", **stores["a"]}],
        "note": "The requests and evictions of n2 are missing. Counts marked ≥ are too low; `kvnode usage` says why.",
        "missing": ["n2"],
    }
    whole = visible_usage(usage, Visibility(GatewaySettings((), "c", {}), is_open=True))
    assert [row["store"] for row in whole["stores"]] == ["shop", "b", "a"]
    assert whole["note"].startswith("More stores exist")


def test_the_p99_covers_the_requests_between_two_polls() -> None:
    before = {"latency_buckets": [[0, 0.001, 10], [0.001, 0.003, 0], [0.003, 1, 500]]}
    now = {"latency_buckets": [[0, 0.001, 108], [0.001, 0.003, 2], [0.003, 1, 500]]}
    assert p99_ms(latency_delta(before, now)) == 2
    for idle_restarted_or_silent in ((now, now), (now, before), ({}, now), (now, {})):
        assert p99_ms(latency_delta(*idle_restarted_or_silent)) is None


def test_a_nodes_p99_is_that_of_status() -> None:
    assert node_p99_ms({"latency_ms": {"p99": 400.0}}) == 400
    assert node_p99_ms({"latency_ms": {"p99": 0.0}}) is None
    assert node_p99_ms({"state": "unreachable"}) is None


@pytest.mark.parametrize(
    "restriction",
    [
        {"token": "secret"},
        {"is_local": False},
        {"allowed_hosts": ("proxy.example",)},
        {"stores": {"a": DaprStore("a", "a", "app||")}},
        {"stores": {"a": DaprStore("a", "b")}},
        {},
    ],
)
def test_undeclared_stores_are_visible_only_if_nothing_restricts_the_viewer(restriction: dict[str, Any]) -> None:
    """S15. The empty restriction stands for a cluster with users, or a gateway that was started on its own."""
    plain = GatewaySettings((), "c", {"a": DaprStore("a", "a")})
    whole = Visibility(plain, is_open=True)
    assert whole.shown_as("users", "app||k") == ("users", "app||k")
    assert whole.cluster_key(whole.store("users"), "app||k") == "app||k"
    restricted = Visibility(replace(plain, **restriction), is_open=bool(restriction))
    assert restricted.shown_as("users", "k") is None
    with pytest.raises(StateError):
        restricted.store("users")
    with pytest.raises(StateError):
        restricted.cluster_key(restricted.store("a"), "other||k")


def test_a_request_through_a_proxy_sees_only_the_gateways_stores() -> None:
    whole = Visibility(GatewaySettings((), "c", {}), is_open=True)
    direct = {"http_version": "1.1", "headers": [(b"host", b"127.0.0.1:3500")]}
    assert whole.for_request(direct).is_whole_cluster
    assert not whole.for_request({**direct, "http_version": "1.0"}).is_whole_cluster
    for name in (b"forwarded", b"via", b"x-forwarded-for", b"x-forwarded-proto", b"x-real-ip"):
        assert not whole.for_request({**direct, "headers": [(name, b"")]}).is_whole_cluster


def test_a_header_that_only_starts_like_that_of_a_proxy_is_the_callers_own() -> None:
    assert proxy_header({"headers": [(b"viaduct-trace", b"1")]}) == ""


def test_the_error_rate_covers_the_time_between_two_reports_of_one_process() -> None:
    before, now = {"incarnation": 1, "uptime_s": 10, "errors": 4}, {"incarnation": 1, "uptime_s": 12, "errors": 10}
    assert error_rate(before, now) == 3
    for silent_or_restarted in (({}, now), (before, {}), (before, {**now, "incarnation": 2})):
        assert error_rate(*silent_or_restarted) == 0


def test_each_change_of_a_node_is_one_event() -> None:
    well = {"state": "serving", "incarnation": 1, "epoch": 1}
    slow, restarted = {**well, "degraded": "slow-disk"}, {**well, "incarnation": 2}
    polls = [well, well, slow, slow, well, {"state": "unreachable"}, well, restarted, {**restarted, "epoch": 2}]
    statuses = [{}, *({"n1": node} for node in polls)]
    assert [event[1:] for pair in pairwise(statuses) for event in node_events(*pair, 0)] == [
        ("warn", "n1 is degraded: its disk syncs are overdue"),
        ("good", "n1 has recovered"),
        ("bad", "n1 is unreachable"),
        ("good", "n1 is serving"),
        ("warn", "n1 has restarted"),
        ("warn", "the ring has changed to epoch 2"),
    ]
