"""The advice of `status` and of `plan` about the quorums of stores."""

from __future__ import annotations

import pytest

import kvclient

pytestmark = pytest.mark.slow


def apply(site, tables):
    site.edit(tables)
    site.kvnode("apply", "--yes")


@pytest.mark.remedy("can lose an acknowledged write", "remove the number for w")
def test_a_store_without_its_number_for_w_refuses_the_write_that_it_would_lose(site):
    site.up("[stores.carts]\nw = 1")
    assert "store 'carts' can lose" in site.reports()
    apply(site, "[stores.carts]")
    site.stop("n2", "n3")
    site.fails(site.kv.store("carts").put("k", 1), "`QuorumUnreachable`")
    site.start("n2", "n3")


@pytest.mark.remedy("can lose an acknowledged write", 'set durability = "fsync"')
def test_a_store_that_does_not_sync_gets_the_default_durability(site):
    site.up('[stores.carts]\ndurability = "os"')
    assert "number for w" not in site.reports()
    apply(site, '[stores.carts]\ndurability = "fsync"')


@pytest.mark.remedy("can lose an acknowledged write", "raise q2 to a majority")
def test_a_strong_store_that_accepts_with_one_replica_gets_a_majority(site):
    site.up('[stores.carts]\nconsistency = "strong"\nq1 = 3\nq2 = 1')
    assert "number for w" not in site.reports()
    apply(site, '[stores.carts]\nconsistency = "strong"\nq1 = 3\nq2 = 2')


def check_writes_without_one_node(site):
    site.stop("n3")
    site.run(site.kv.store("carts").put_many({f"k{number}": 1 for number in range(20)}, raise_errors=True))
    site.start("n3")


@pytest.mark.remedy("one dead node stops default writes", "use three replicas")
@pytest.mark.parametrize("remedy", ["replicas = 3", "replicas = 2\nw = 1"])
def test_a_store_with_two_replicas_becomes_writable_without_one_node(site, remedy):
    site.up("[stores.carts]\nreplicas = 2")
    site.reports()
    site.stop("n3")
    with pytest.raises(kvclient.QuorumUnreachable):
        check_writes_without_one_node(site)
    site.start("n3")
    site.wait(5)
    apply(site, f"[stores.carts]\n{remedy}")
    check_writes_without_one_node(site)


@pytest.mark.remedy("one dead node stops default writes", "use the default q1 and q2")
@pytest.mark.parametrize("quorums", ["q1 = 1\nq2 = 3", "q1 = 3\nq2 = 1"])
def test_a_store_with_the_default_paxos_quorums_is_writable_without_one_node(site, quorums):
    site.up(f"[stores.carts]\n{quorums}")
    site.reports()
    apply(site, "[stores.carts]")
    check_writes_without_one_node(site)


@pytest.mark.remedy("can miss or overwrite each")
@pytest.mark.parametrize("remedy", ["q1 = 2\nq2 = 2", 'q1 = 1\nq2 = 3\nmix = "strong-only"\nconsistency = "strong"'])
def test_paxos_quorums_that_miss_a_majority_are_corrected_before_they_are_applied(site, remedy):
    site.up()
    site.edit("[stores.carts]\nq1 = 1\nq2 = 3")
    assert site.quotes[0] in site.kvnode("plan")
    site.edit(f"[stores.carts]\n{remedy}")
    assert site.quotes[0] not in site.kvnode("apply", "--yes")


@pytest.mark.remedy("during this change, a read can miss a write")
@pytest.mark.parametrize("remedy", ['w = 3\nconsistency = "quorum"', "w = 2\nr = 2"])
def test_majorities_keep_their_overlap_while_a_node_leaves(site, remedy):
    site.up("[stores.carts]\nw = 3", nodes=4)
    assert site.quotes[0] in site.kvnode("leave", "n4", "--dry-run")
    apply(site, f"[stores.carts]\n{remedy}")
    assert site.quotes[0] not in site.kvnode("leave", "n4", "--dry-run")


@pytest.mark.remedy("shows the other stores")
def test_the_stores_that_status_omits_are_listed(site):
    sizes = [(w, r) for w in (1, 2, 3) for r in (1, 2, 3)]
    site.up("\n".join(f"[stores.w{w}r{r}]\nw = {w}\nr = {r}" for w, r in sizes))
    assert "'w3r3': N=" not in site.reports()
    assert "w3r3" in site.kvnode("stores")
    apply(site, "\n".join(f"[stores.w{w}r{r}]" for w, r in sizes))


@pytest.mark.remedy("can return stale values")
@pytest.mark.parametrize("setting", ["r = 1", 'consistency = "eventual"', "w = 1"])
def test_a_store_without_its_weak_setting_refuses_the_read_that_could_be_stale(site, setting):
    site.up(f"[stores.carts]\n{setting}")
    assert "store 'carts' can return stale values" in site.reports()
    apply(site, "[stores.carts]")
    site.stop("n2", "n3")
    with pytest.raises(kvclient.QuorumUnreachable):
        site.run(site.kv.store("carts").get("k"))
    site.start("n2", "n3")
