"""The advice of `status` for a purge that is late."""

from __future__ import annotations

import json

import pytest

pytestmark = pytest.mark.slow
STORE = "[stores.default]\nreplicas = 1\nw = 1\n"
"""Strong writes would compete with the purge for the few registers of these tests, whatever the remedy."""
NOTICE = "the purge of expired, deleted and evicted keys is up to"


def write_sessions(site, seconds, keys_per_s=60):
    for _ in range(seconds):
        prefix = site.world.loop.now_s
        site.run(site.kv.put_many({f"{prefix}/{number}": 1 for number in range(keys_per_s)}, ttl=4))
        site.wait(1)


@pytest.mark.remedy("the purge of expired, deleted and evicted keys is up to")
def test_the_purge_catches_up(site):
    site.up(STORE + "[limits]\npurge_keys_max = 64\nregisters_max = 64", nodes=1)
    site["n1"].disk.sync_s = 0.5  # few keys at a time cannot keep up on this disk
    write_sessions(site, 60)
    text = site.kvnode("status")
    assert NOTICE in text
    assert text.startswith("all is well")
    assert json.loads(site.kvnode("status", "--json"))["problems"] == []

    write_sessions(site, 300, keys_per_s=1)  # the purge must first work off its backlog
    assert NOTICE not in site.kvnode("status")
