"""`LocalCluster.chaos(kinds="calls")`, with a blocking client and with subprocesses."""

import multiprocessing
from contextlib import suppress

import pytest
from support.real_clusters import kvnode

import kvclient.sync
from kvnode import History, LocalCluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    cluster = LocalCluster()
    with cluster:
        yield cluster


def test_a_client_that_has_connected_earlier_gets_faults_only_during_the_block(cluster):
    def acknowledged(kv):
        count = 0
        for _ in range(6):
            with suppress(kvclient.KvError):
                kv.incr("n")
                count += 1
        return count

    with kvclient.sync.connect(cluster.url, timeout=30) as kv:
        with cluster.chaos(kinds="calls"):
            assert acknowledged(kv) == 3
        assert kv.get("n").value == 4  # one reply was lost
        assert acknowledged(kv) == 6


def test_short_processes_share_the_faults_of_their_line(cluster, monkeypatch):
    monkeypatch.setenv("KVNODE_URL", cluster.url)
    with History() as history, cluster.chaos(kinds="calls"):
        first, second = (kvnode("put", "tea", "1") for _ in range(2))
    assert first.returncode == 0
    assert "injected by kvnode chaos" in second.stderr
    origin = history.check()._results.recording.entries[0].origin
    assert (origin.site, origin.is_anonymous) == ("kvnode put", True)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_is_not_reported_to_lose_the_lock_that_its_parent_keeps(cluster):
    def write():
        for _ in range(8):
            with suppress(kvclient.KvError):
                kv.touch("forked", 600)

    with kvclient.sync.connect(cluster.url, timeout=30) as kv, cluster.chaos(kinds="calls"), kv.lock("job", ttl=60):
        child = multiprocessing.get_context("fork").Process(target=write)
        child.start()
        child.join()
    kinds = {each.kind for each in cluster.faults._log.all_injections() if each.method == "touch"}
    assert kinds == {"delay", "refusal", "lost request", "lost reply"}
