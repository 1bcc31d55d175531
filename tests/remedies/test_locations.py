"""Reports of survival follow where the nodes run, whatever the cluster file says (R236)."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

pytestmark = pytest.mark.slow

MISMATCH = "do not match where the nodes run"


def place(site, **fields):
    """Have the nodes report locations. A field has one character for each node, or a space if the node lacks it."""
    for at, host in enumerate(site.world.hosts):
        location = {"zone": "", "machine": "", "boot": ""} | {name: each[at].strip() for name, each in fields.items()}
        host.node._hooks = replace(host.node._hooks, stats={"location": location}.copy)


def status(site):
    return json.loads(site.kvnode("status", "--json", code=None))


@pytest.mark.remedy("do not match where the nodes run")
@pytest.mark.parametrize("real", [{"zone": "acbbc", "machine": "12345"}, {"machine": "acbbc"}, {"boot": "acbbc"}])
def test_invented_zones_are_corrected_and_then_a_real_zone_can_fail(site, real):
    site.up(nodes=5, zones="abcab", partitions=16)
    place(site, **real)
    assert "has n2, n5" in site.reports()
    assert status(site)["survives"] == {"zone": False, "host": "zone" in real, "node": True}
    site.kvnode("status", "--wait", "60")  # a rolling restart goes on
    site.edit(site.config(nodes=5, zones="abcbb", partitions=16))
    assert MISMATCH in site.kvnode("plan")
    site.edit(site.config(nodes=5, zones="acbbc", partitions=16))
    assert MISMATCH not in site.kvnode("apply")
    assert status(site)["critical"] == {"zone": [], "host": [], "node": []}
    site.stop("n2", "n5")
    site.run(site.kv.put_many({f"k{n}": n for n in range(100)}, consistency="strong", raise_errors=True))
    site.start("n2", "n5")


@pytest.mark.parametrize(
    ("real", "critical", "unverified"),
    [
        ({}, [], ["zone", "host"]),
        ({"machine": "12 "}, [], ["zone", "host"]),
        ({"machine": "abc", "boot": "111"}, [], ["zone"]),
        ({"zone": "b  ", "boot": "123"}, [], ["zone"]),
        ({"zone": "xyz", "boot": "123"}, [], []),
        ({"zone": "xx ", "boot": "123"}, ["a", "b"], []),
        ({"zone": "xxx", "boot": "123"}, ["x"], []),
        ({"boot": "111"}, ["a", "b", "c", "h1.invalid"], []),
        ({"machine": " m ", "boot": "111"}, ["a", "b", "c", "m"], []),
    ],
)
def test_status_claims_only_what_the_nodes_confirm(site, real, critical, unverified):
    site.up(zones="abc")
    place(site, **real)
    found = status(site)
    assert found["critical"]["zone"] + found["critical"]["host"] == critical
    assert found["unverified"] == unverified
    assert ("according to the cluster file" in site.kvnode("status")) == bool(unverified)


def test_a_join_warns_of_a_node_on_the_machine_of_another_zone(site):
    site.up(zones="abc", spares=1)
    site.start("n4")
    site.wait(2)
    place(site, machine="1231")
    assert "machine 1 has n1, n4" in site.kvnode("join", "n4", "--dry-run")
    site.stop("n4")


def test_a_client_may_first_reach_a_node_that_waits_to_join(site):
    """The name of a Kubernetes Service also resolves to such nodes."""
    site.up(zones="abc", spares=1, partitions=16)
    site.start("n4")
    site.wait(2)
    kv = site.connect(site["n4"].config.node("n4").address, consistency="strong")
    site.run(kv.put_many({f"k{n}": n for n in range(100)}, raise_errors=True))
    assert site.run(kv.get("kept")).value == 1
    site.stop("n4")
