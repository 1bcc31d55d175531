"""`kvclient.testing` as its users meet it: the files of docs/testing-your-program.md under pytest, and real nodes."""

from __future__ import annotations

import os
import random
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import kvclient.sync
from kvnode.config import MERGING_STORES, local
from kvnode.local import plan, statefile
from kvnode.testing.real import Processes, RealFaults

PAGE = Path(__file__).parents[2] / "docs" / "testing-your-program.md"
BLOCKS = dict(re.findall(r"```python\n# (.*?)\n(.*?)```", PAGE.read_text(), re.DOTALL))


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    for name, code in BLOCKS.items():
        if name.endswith(".py"):
            (tmp_path / name).write_text(code)
    return tmp_path


def run(directory: Path, command: str, *, fails: bool = False) -> str:
    arguments = [sys.executable, "-m", *shlex.split(command), "--basetemp=temp"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # it needs no other plugin
    done = subprocess.run(arguments, cwd=directory, env=environment, capture_output=True, text=True, timeout=300)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stdout + done.stderr


def report(output: str) -> list[str]:
    return re.findall(r"^E +(.*)", output, re.MULTILINE)


def test_the_bug_in_the_checkout_is_found_and_replayed_by_its_seed(shop: Path) -> None:
    found = report(run(shop, "pytest test_simulated.py", fails=True))
    assert re.fullmatch(r"assert 7\d == 80", found[0])
    (shop / "test_simulated.py").write_text(BLOCKS["test_simulated.py"].replace("seeds=50", "seeds=[]"))
    assert report(run(shop, found[-1].removeprefix("Replay it: "), fails=True)) == found


def test_the_mended_checkout_passes_the_same_seeds(shop: Path) -> None:
    (shop / "shop.py").write_text(BLOCKS["shop.py"] + BLOCKS["shop.py, a new place()"])
    assert "1 passed" in run(shop, "pytest test_simulated.py")


def test_the_tests_on_real_nodes_share_one_cluster_which_ends_with_them(shop: Path) -> None:
    assert "2 passed" in run(shop, "pytest test_real.py")
    (directory,) = (shop / "temp" / "kvnode0").iterdir()
    assert not statefile.is_supervised(directory)


def test_the_nodes_end_when_pytest_is_killed_also_one_that_is_paused(shop: Path) -> None:
    (shop / "test_dies.py").write_text("import os\ndef test(kv_faults): kv_faults.pause('n1'); os.kill(os.getpid(), 9)")
    run(shop, "pytest test_dies.py", fails=True)
    (directory,) = (shop / "temp" / "kvnode0").iterdir()
    deadline_s = time.monotonic() + 120
    while statefile.is_supervised(directory) and time.monotonic() < deadline_s:
        time.sleep(statefile.POLL_S)
    state = statefile.load(directory)
    assert state is not None
    assert [node.pid for node in state.nodes] == [0, 0, 0]


def test_workers_that_seed_their_randomness_alike_get_ports_of_their_own() -> None:
    seeded = random.getstate()
    first = plan.free_ports(3)
    random.setstate(seeded)
    assert plan.free_ports(3) != first


def test_without_kvnode_the_plugin_says_what_to_install(shop: Path) -> None:
    absent = 'raise ModuleNotFoundError("No module named kvnode", name="kvnode")'
    (shop / "kvnode.py").write_text(absent)
    assert "needs the package kvnode too" in run(shop, "pytest", fails=True)


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with closing(Processes(local(3), tmp_path_factory.mktemp("plugin"))) as made:
        yield made


def test_stores_of_every_type_are_emptied_without_new_nodes(processes: Processes) -> None:
    cluster = processes.fresh()
    with kvclient.sync.connect(cluster.address) as kv:
        stores = {kind: kv.store(name) for name, kind in (*MERGING_STORES, ("unheard of", "value"))}
        stores["counter"].add("k", 5)
        stores["set"].add("k", ["a"])
        stores["siblings"].put("k", 1)
        stores["value"].put("k", 1)
        assert processes.fresh() == cluster
        assert [store.get("k") for store in stores.values()] == [None] * 4


def test_a_fault_of_the_simulator_says_where_it_is_to_be_had(processes: Processes) -> None:
    with pytest.raises(AttributeError, match="use the fixture `simulated`"):
        RealFaults(processes).cut_power("n1")


def test_each_fault_is_felt_and_healed_and_none_reaches_the_next_test(processes: Processes) -> None:
    cluster, faults = processes.fresh(), RealFaults(processes)
    with kvclient.sync.connect(cluster.address, consistency="strong", timeout=30) as kv:
        for hurt in (
            lambda: faults.slow("n1", "n2", delay=2),
            lambda: faults.partition("n1/n2/n3"),
            lambda: (faults.kill("n1"), faults.pause("n1", "n2")),
        ):
            hurt()
            with pytest.raises(kvclient.KvError):
                kv.put("k", 1, timeout=0.5)
            faults.heal()
            assert processes.states() == dict.fromkeys(cluster.nodes, "serving")
            kv.put("k", 2)
        faults.partition("n1/n2/n3")
        kv.put("on one node", 1, consistency="eventual")
        faults.pause("n3")
    assert processes.fresh().address == cluster.address
    with kvclient.sync.connect(cluster.address, timeout=30) as kv:
        assert kv.get("on one node", r=3) is None
