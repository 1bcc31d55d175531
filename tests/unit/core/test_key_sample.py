"""A sample of keys is bounded, and keeps the share of every prefix (R296)."""

from __future__ import annotations

import random

import pytest

from kvnode.core.key_sample import KEYS_KEPT, KEYS_MAX, KeySample, thin_keys


def share(counts: dict[bytes, float], prefix: bytes) -> float:
    return sum(count for name, count in counts.items() if name.startswith(prefix)) / sum(counts.values())


def test_a_few_keys_are_counted_exactly() -> None:
    sample = KeySample(100)
    for name, requests in ((b"a", 1), (b"b", 7), (b"a", 2)):
        sample.add(name, requests)
    assert sample.counts == {b"a": 3, b"b": 7}


@pytest.mark.parametrize("seed", range(3))
def test_a_tenant_with_only_rare_keys_and_one_hot_key_keep_their_shares(seed: int) -> None:
    sample, rng, total = KeySample(100), random.Random(seed), 0
    for number in range(6000):
        name = rng.choices([b"acme/%d" % number, b"hot", b"t%d/%d" % (rng.randrange(500), number)], [60, 10, 30])[0]
        requests = rng.randint(1, 200)
        total += requests
        sample.add(name, requests)
        assert len(sample.counts) < KEYS_MAX
    counts = thin_keys(sample.counts, KEYS_KEPT)
    assert sum(counts.values()) == pytest.approx(total)
    assert (share(counts, b"acme/"), share(counts, b"hot")) == pytest.approx((0.6, 0.1), abs=0.02)
    assert max(share(counts, name) for name in counts if name.startswith(b"t")) < 0.02


@pytest.mark.parametrize("tenants", [2, 3, 4])
def test_tenants_that_take_turns_get_equal_shares_from_few_samples(tenants: int) -> None:
    sample = KeySample(100)
    for number in range(6000):
        sample.waiting += 1
        if sample.waiting >= sample.gap:
            sample.take(b"%d/%d" % (number % tenants, number))
    assert share(sample.counts, b"0/") == pytest.approx(1 / tenants, abs=0.05)
    assert len(sample.counts) < 750
    assert sum(sample.counts.values()) == pytest.approx(6000, abs=32)
