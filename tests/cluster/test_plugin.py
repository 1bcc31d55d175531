"""Tests `kvclient.testing` as users run it: the examples from the documentation under pytest, and real nodes."""

from __future__ import annotations

import os
import random
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from textwrap import dedent

import pytest
from support.applications import url_of
from support.real_clusters import RealCluster

import kvclient.sync
import kvnode
from kvnode.config import MERGING_STORES, local
from kvnode.local import plan, statefile
from kvnode.testing.real import Processes, RealFaults

PAGE = Path(__file__).parents[2] / "docs" / "how-to" / "test-your-program.md"
BLOCKS = dict(re.findall(r"```python\n# (.*?)\n(.*?)```", PAGE.read_text(), re.DOTALL))


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    for name, code in BLOCKS.items():
        if name.endswith(".py"):
            (tmp_path / name).write_text(code)
    return tmp_path


def run(directory: Path, command: str, *, fails: bool = False) -> str:
    arguments = [sys.executable, "-m", *shlex.split(command), "--basetemp=temp"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # the plugin must work on its own
    done = subprocess.run(arguments, cwd=directory, env=environment, capture_output=True, text=True, timeout=300)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stdout + done.stderr


def report(output: str) -> list[str]:
    return re.findall(r"^E +(.*)", output, re.MULTILINE)


@pytest.mark.slow
def test_the_checkout_bug_is_found_replayed_from_its_seed_and_fixed(shop: Path) -> None:
    found = report(run(shop, "pytest test_simulated.py", fails=True))
    assert re.fullmatch(r"assert 7\d == 80", found[0])
    (shop / "test_simulated.py").write_text(BLOCKS["test_simulated.py"].replace("seeds=50", "seeds=[]"))
    replay = found[-1].removeprefix("Replay it: ")
    assert report(run(shop, replay, fails=True)) == found
    (shop / "shop.py").write_text(BLOCKS["shop.py"] + BLOCKS["shop.py, a new place()"])
    assert "1 passed" in run(shop, replay)


@pytest.mark.slow
def test_the_fixed_checkout_passes_other_seeds_too(shop: Path) -> None:
    (shop / "shop.py").write_text(BLOCKS["shop.py"] + BLOCKS["shop.py, a new place()"])
    assert "1 passed" in run(shop, "pytest test_simulated.py --kv-seeds=8")


@pytest.mark.slow
def test_real_node_tests_share_one_cluster_that_stops_with_the_session(shop: Path) -> None:
    assert "2 passed" in run(shop, "pytest test_real.py")
    (directory,) = (shop / "temp" / "kvnode0").iterdir()
    assert not statefile.is_supervised(directory)


@pytest.mark.slow
def test_the_fixtures_replace_the_developers_own_url_during_a_test(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVNODE_URL", "kvnode://own.invalid")
    (shop / "test_url.py").write_text(
        "import os\n"
        "def url(): return os.environ['KVNODE_URL']\n"
        "def test_real(kv_cluster): assert url() == f'kvnode://{kv_cluster.address}'\n"
        "def test_both(kv_cluster, simulated): assert url() == f'kvnode://{kv_cluster.address}'\n"
        "def test_simulated(simulated): assert url().startswith('kvnode://n1.simulation.invalid')\n"
        "def test_afterwards(): assert url() == 'kvnode://own.invalid'\n"
    )
    assert "4 passed" in run(shop, "pytest test_url.py")


@pytest.mark.slow
def test_a_lazy_client_from_an_import_does_not_reach_the_developers_own_cluster(
    shop: Path, shared_cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVNODE_URL", url_of(shared_cluster))
    (shop / "test_early.py").write_text(
        dedent("""
        import asyncio, os, pytest, kvclient.sync
        from kvclient.integrations._common import connect as backend
        early = [kvclient.sync.connect(lazy=True), backend("kvnode:///cache"), backend(None)]
        asynchronous = kvclient.connect(lazy=True)
        chosen = kvclient.sync.connect(os.environ["KVNODE_URL"], lazy=True)

        def test_refused(kv_cluster):
            calls = [lambda kv=kv: kv.delete("tea") for kv in early] + [lambda: asyncio.run(asynchronous.delete("tea"))]
            for call in calls:
                with pytest.raises(kvclient.InvalidRequest, match="created before the test"):
                    call()

        def test_remedies(kv_cluster):
            chosen.put("chosen on purpose", 1)
            assert kvclient.sync.connect(lazy=True).get("chosen on purpose", consistency="strong") is None

        def test_afterwards():
            assert early[0].get("chosen on purpose", consistency="strong").value == 1
        """)
    )
    assert "3 passed" in run(shop, "pytest test_early.py")


@pytest.mark.slow
def test_all_nodes_including_paused_ones_exit_when_pytest_is_killed(shop: Path) -> None:
    (shop / "test_dies.py").write_text("import os\ndef test(kv_faults): kv_faults.pause('n1'); os.kill(os.getpid(), 9)")
    run(shop, "pytest test_dies.py", fails=True)
    (directory,) = (shop / "temp" / "kvnode0").iterdir()
    deadline_s = time.monotonic() + 120
    while statefile.is_supervised(directory) and time.monotonic() < deadline_s:
        time.sleep(statefile.POLL_S)
    state = statefile.load(directory)
    assert state is not None
    assert [node.pid for node in state.nodes] == [0, 0, 0]


def test_workers_with_the_same_random_seed_get_different_ports() -> None:
    seeded = random.getstate()
    first = plan.free_ports(3)
    random.setstate(seeded)
    assert plan.free_ports(3) != first


@pytest.mark.slow
def test_the_plugin_explains_what_to_install_if_kvnode_is_missing(shop: Path) -> None:
    absent = 'raise ModuleNotFoundError("No module named kvnode", name="kvnode")'
    (shop / "kvnode.py").write_text(absent)
    assert "needs the package kvnode too" in run(shop, "pytest", fails=True)


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with closing(Processes(local(3), tmp_path_factory.mktemp("plugin"))) as made:
        yield made


@pytest.mark.slow
def test_stores_of_every_type_are_emptied_without_restarting_nodes(processes: Processes) -> None:
    cluster = processes.fresh()
    with kvclient.sync.connect(cluster.address) as kv:
        stores = {kind: kv.store(name) for name, kind in (*MERGING_STORES, ("unheard of", "value"))}
        stores["counter"].add("k", 5)
        stores["set"].add("k", ["a"])
        stores["siblings"].put("k", 1)
        stores["value"].put("k", 1)
        assert processes.fresh() == cluster
        assert [store.get("k") for store in stores.values()] == [None] * 4


@pytest.mark.slow
def test_fencing_tokens_do_not_carry_over_to_the_next_test(processes: Processes) -> None:
    tokens = []
    for _ in range(2):
        with kvclient.sync.connect(processes.fresh().address) as kv, kv.lock("lock", ttl=30) as lease:
            tokens.append(lease.token)
    assert tokens == [1, 1]


@pytest.mark.slow
def test_a_history_records_the_threads_of_blocking_clients_and_the_faults(processes: Processes) -> None:
    cluster, faults, history = processes.fresh(), RealFaults(processes), kvnode.History()

    def work(_: int) -> None:
        kv.incr("n")
        other.update("n", lambda n: n + 1)
        kv.atomically(lambda tx: tx.put("n", tx.get("n").value + 1))
        other.store("cache").get_or_compute("page", lambda: "text")

    with (
        history.record(kvclient.sync.connect(cluster.address, timeout=30)) as kv,
        history.record(kvclient.sync.connect(cluster.address, timeout=30, lazy=True)) as other,
        ThreadPoolExecutor(4) as threads,
    ):
        faults.kill("n2")
        kv.get("n", max_age=3600)
        other.put("n", 0, create=True)
        kv.get("n", max_age=3600)
        list(threads.map(work, range(12)))
        assert kv.get("n", consistency="strong").value == 36
    report = history.check()
    report.assert_passed()
    assert "n2 down" in report.stale_reads[0]
    assert report.lost_updates == []


def test_a_simulation_only_fault_points_to_the_simulated_fixture(processes: Processes) -> None:
    with pytest.raises(AttributeError, match="use the fixture `simulated`"):
        RealFaults(processes).cut_power("n1")


@pytest.mark.slow
def test_each_fault_takes_effect_is_healed_and_does_not_leak_into_the_next_test(processes: Processes) -> None:
    cluster, faults = processes.fresh(), RealFaults(processes)
    with kvclient.sync.connect(cluster.address, consistency="strong", timeout=30) as kv:
        for inject in (
            lambda: faults.slow("n1", "n2", delay=2),
            lambda: faults.partition("n1/n2/n3"),
            lambda: (faults.kill("n1"), faults.pause("n1", "n2")),
        ):
            inject()
            with pytest.raises(kvclient.KvError):
                kv.put("k", 1, timeout=0.5)
            faults.heal()
            assert processes.states() == dict.fromkeys(cluster.nodes, "serving")
            kv.put("k", 2)
        faults.partition("n1/n2/n3")
        kv.put("on one node", 1, consistency="eventual", w=1)
        faults.pause("n3")
    assert processes.fresh().address == cluster.address
    with kvclient.sync.connect(cluster.address, timeout=30) as kv:
        assert kv.get("on one node", r=3) is None
