"""Which of the nodes' facts the live page is told."""

from __future__ import annotations

from kvnode.dapr.http.dashboard import hot_of, p99_ms, timed_between
from kvnode.dapr.settings import DaprStore, GatewaySettings

SETTINGS = GatewaySettings((), "c", {"shop": DaprStore("shop", "a", "app||"), "bare": DaprStore("bare", "b")})


def test_only_keys_that_callers_can_ask_for_are_hot_and_their_rates_add_up() -> None:
    hidden = [("a", "k"), ("a", "other||k"), ("a", "app||actor||k"), ("b", "app||k"), ("shop", "app||k")]
    node = {"hot": [{"store": s, "key": key, "per_s": 2} for s, key in [*hidden, ("a", "app||k"), ("b", "\u202ek")]]}
    assert hot_of([node, node, {"state": "unreachable"}], SETTINGS) == [
        {"store": "shop", "key": "k", "label": "k", "per_s": 4},
        {"store": "bare", "key": "\u202ek", "label": "\\u202ek", "per_s": 4},
    ]


def test_the_p99_is_that_of_the_requests_between_two_looks() -> None:
    before = {"latency_buckets": [[0, 0.001, 10], [0.001, 0.003, 0], [0.003, 1, 500]]}
    now = {"latency_buckets": [[0, 0.001, 108], [0.001, 0.003, 2], [0.003, 1, 500]]}
    assert p99_ms(timed_between(before, now)) == 2
    for idle_restarted_or_silent in ((now, now), (now, before), ({}, now), (now, {})):
        assert p99_ms(timed_between(*idle_restarted_or_silent)) is None
