"""The cache of promises stays within its limits."""

from __future__ import annotations

from kvclient.wire.values import NO_BALLOT
from kvnode.core.model.record import NO_ENTRY
from kvnode.core.paxos.proposer import CachedPromise
from kvnode.server.coordinator.strong.promise_cache import PromiseCache


def test_long_keys_count_towards_the_limit_in_bytes():
    cache = PromiseCache(promises_max=1000, bytes_max=20_000)
    keys = [b"%01000d" % number for number in range(100)]
    for key in keys:
        cache.keep(key, CachedPromise(NO_BALLOT, NO_BALLOT, NO_ENTRY))
    assert 10_000 < sum(len(key) for key in keys if cache.take(key) is not None) <= 20_000
