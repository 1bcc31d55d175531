"""Which of the nodes' facts the live page is told."""

from __future__ import annotations

from kvnode.dapr.live import hot_of, load_of
from kvnode.dapr.settings import DaprStore, GatewaySettings

SETTINGS = GatewaySettings((), "c", {"shop": DaprStore("shop", "a", "app||"), "bare": DaprStore("bare", "b")})


def test_only_keys_that_callers_can_ask_for_are_hot_and_their_rates_add_up() -> None:
    hidden = [("a", "k"), ("a", "other||k"), ("a", "app||actor||k"), ("b", "app||k"), ("shop", "app||k")]
    node = {"hot": [{"store": s, "key": key, "per_s": 2} for s, key in [*hidden, ("a", "app||k"), ("b", "\u202ek")]]}
    assert hot_of([node, node, {"state": "unreachable"}], SETTINGS) == [
        {"store": "shop", "key": "k", "label": "k", "per_s": 4},
        {"store": "bare", "key": "\u202ek", "label": "\\u202ek", "per_s": 4},
    ]


def test_the_latency_of_a_node_without_requests_does_not_count() -> None:
    idle, *busy = ({"ops_per_s": rate, "latency_ms": {"p99": p99}} for rate, p99 in [(0, 90), (5, 2), (7, 3)])
    assert load_of([idle, *busy, {"state": "unreachable"}]) == (12, 3)
    assert load_of([idle]) == (0, None)
