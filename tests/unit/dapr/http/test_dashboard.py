"""The hot keys and latency figures that the live page derives from the nodes' status reports."""

from __future__ import annotations

from kvnode.dapr.http.dashboard import latency_delta, p99_ms, visible_hot_keys
from kvnode.dapr.settings import DaprStore, GatewaySettings

SETTINGS = GatewaySettings((), "c", {"shop": DaprStore("shop", "a", "app||"), "bare": DaprStore("bare", "b")})


def test_hot_keys_are_limited_to_accessible_keys_and_summed_over_nodes() -> None:
    hidden = [("a", "k"), ("a", "other||k"), ("a", "app||actor||k"), ("b", "app||k"), ("shop", "app||k")]
    node = {"hot": [{"store": s, "key": key, "per_s": 2} for s, key in [*hidden, ("a", "app||k"), ("b", "\u202ek")]]}
    assert visible_hot_keys([node, node, {"state": "unreachable"}], SETTINGS) == [
        {"store": "shop", "key": "k", "label": "k", "per_s": 4},
        {"store": "bare", "key": "\u202ek", "label": "\\u202ek", "per_s": 4},
    ]


def test_the_p99_covers_the_requests_between_two_polls() -> None:
    before = {"latency_buckets": [[0, 0.001, 10], [0.001, 0.003, 0], [0.003, 1, 500]]}
    now = {"latency_buckets": [[0, 0.001, 108], [0.001, 0.003, 2], [0.003, 1, 500]]}
    assert p99_ms(latency_delta(before, now)) == 2
    for idle_restarted_or_silent in ((now, now), (now, before), ({}, now), (now, {})):
        assert p99_ms(latency_delta(*idle_restarted_or_silent)) is None
