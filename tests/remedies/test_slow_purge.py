"""The advice of `status` for writers that wait for the purge."""

from __future__ import annotations

import json

import pytest

pytestmark = pytest.mark.slow
STORE = "[stores.default]\nreplicas = 1\nw = 1\n"
"""Strong writes would compete with the purge for the few registers of these tests, whatever the remedy."""
NOTICE = "writers wait for the purge"


def write_sessions(site, seconds, keys_per_s=60, are_new=True):
    for _ in range(seconds):
        prefix = site.world.loop.now_s if are_new else "reused"
        site.run(site.kv.put_many({f"{prefix}/{number}": 1 for number in range(keys_per_s)}, ttl=4))
        site.wait(1)


@pytest.mark.remedy("writers wait for the purge")
@pytest.mark.parametrize("remedy", ["none", "fewer keys", "reused keys", "default limit"])
def test_writers_stop_waiting_for_the_purge(site, remedy):
    site.up(STORE + "[limits]\npurge_keys_max = 64\nregisters_max = 64", nodes=1)
    site["n1"].disk.sync_s = 0.2  # few keys at a time cannot keep up on this disk
    write_sessions(site, 20)
    text = site.kvnode("status")
    assert NOTICE in text
    assert text.startswith("all is well")
    assert json.loads(site.kvnode("status", "--json"))["problems"] == []

    if remedy == "default limit":
        site.edit(site.config(STORE + "[limits]\nregisters_max = 64", nodes=1))
        site.restart("n1")
    if remedy == "fewer keys":
        write_sessions(site, 150, keys_per_s=1)  # the purge must first work off its backlog
    else:
        write_sessions(site, 60, are_new=remedy != "reused keys")
    assert (NOTICE in site.kvnode("status")) is (remedy == "none")
