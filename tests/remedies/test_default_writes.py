"""The advice about writes that need a majority, and about the stores that do without one."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.remedy("A default write needs a majority of the replicas")
def test_without_a_majority_a_write_succeeds_only_with_one_copy(site):
    site.up("[stores.cache]\nw = 1")
    site.stop("n2", "n3")
    assert site.fails(site.kv.put("k", 1)).outcome == "not applied"
    site.run(site.kv.put("k", 2, w=1))
    site.run(site.kv.store("cache").put("k", 3))
    assert [site.run(store.get("k", r=1)).value for store in (site.kv, site.kv.store("cache"))] == [2, 3]
    site.start("n2", "n3")


@pytest.mark.remedy("one dead node stops default writes")
@pytest.mark.parametrize("setting", ["replicas = 2", "q1 = 3\nq2 = 1", "q1 = 1\nq2 = 3"])
def test_a_store_that_needs_every_replica_gets_the_default_quorums(site, setting):
    site.up(f"[stores.orders]\n{setting}")
    assert "store 'orders': one dead node" in site.reports()
    site.edit("[stores.orders]")
    site.kvnode("apply", "--yes")
    site.stop("n3")
    site.run(site.kv.store("orders").put_many({f"k{number}": 1 for number in range(12)}, raise_errors=True))
    site.start("n3")


@pytest.mark.remedy("can lose an acknowledged write")
@pytest.mark.parametrize("setting", ["w = 1", "w = 2", 'durability = "os"'])
def test_a_store_that_can_lose_writes_gets_the_defaults(site, setting):
    site.up(f"[stores.orders]\n{setting}")
    assert "store 'orders' can lose" in site.reports()
    site.kvnode("status")  # the line changes no exit code
    site.edit("[stores.orders]")
    site.kvnode("apply", "--yes")
