"""Nodes join, leave and are replaced from the command line while a real cluster is serving."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.real_clusters import kvnode

import kvclient.sync
from kvnode import config as configuration
from kvnode.local import daemon, plan, statefile
from kvnode.local.replication import Replication
from kvnode.server import messages as m
from kvnode.tools.admin import probe, target

pytestmark = pytest.mark.slow

KEYS = 40


@pytest.fixture
def filled(cluster: Any) -> Iterator[Any]:
    """Three nodes with some keys, all of which are verified again at teardown."""
    with kvclient.sync.connect(cluster.addresses) as kv:
        for number in range(KEYS):
            kv.put(f"key/{number}", number, consistency="strong" if number % 2 else "eventual")
    yield cluster
    if statefile.is_supervised(cluster.directory):
        with kvclient.sync.connect(addresses(cluster)) as kv:
            assert [kv.get(f"key/{number}", consistency="strong").value for number in range(KEYS)] == list(range(KEYS))


def addresses(cluster: Any) -> list[str]:
    return [node.address for node in statefile.running(cluster.directory).nodes]


def ring(cluster: Any) -> Any:
    return json.loads(cluster.kvnode("ring", "--json").stdout)


def names(cluster: Any) -> list[str]:
    return sorted(node["name"] for node in ring(cluster)["nodes"])


def send_change(cluster: Any, *change: Any) -> Any:
    found = target.find(data_dir=cluster.directory)
    return asyncio.run(probe.change(found.addresses, found.cluster, m.ChangeMembership(1, *change, b"")))


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("leave n2", 'store "default" has 3 replicas, but only 2 nodes would be left'),
        ("leave n9", "there is no node n9 in the ring; its nodes are n1, n2, n3"),
        ("leave n2 --dead", "n2 is up and can transfer its data"),
        ("join n3", "n3 is already a member of the ring"),
        ("replace n3", "n3 is up and has its data, so there is nothing to replace"),
        ("replace n3 n2", "n2 is already a member of the ring"),
        ("abort", "no membership change is in progress"),
    ],
)
def test_an_invalid_membership_change_is_rejected_and_changes_nothing(
    shared_cluster: Any, command: str, message: str
) -> None:
    done = shared_cluster.kvnode(*command.split(), "--yes")
    assert done.returncode == 4, done.stderr
    assert message in done.stderr
    stats = ring(shared_cluster)
    assert (stats["epoch"], stats["is_joint"]) == (1, False)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("replace n9", 'unknown node "n9"; the nodes are n1, n2, n3'),
        ("replace n9 n8", 'unknown node "n9"'),
        ("join gateway", "choose another node name"),
        ("join a/b", 'kvnode: [[nodes]] id = "a/b" is not a valid name'),
    ],
)
def test_an_invalid_node_name_starts_no_process(shared_cluster: Any, command: str, message: str) -> None:
    before = [node.id for node in statefile.running(shared_cluster.directory).nodes]
    done = shared_cluster.kvnode(*command.split(), "--yes")
    assert done.returncode == 1, done.stderr
    assert message in done.stderr
    assert [node.id for node in statefile.running(shared_cluster.directory).nodes] == before


def test_a_join_without_a_terminal_or_yes_starts_no_process(shared_cluster: Any) -> None:
    before = [node.id for node in statefile.running(shared_cluster.directory).nodes]
    done = shared_cluster.kvnode("join", "n8", stdin=b"y\n")
    assert (done.returncode, "--yes" in done.stderr) == (2, True), done.stderr
    assert [node.id for node in statefile.running(shared_cluster.directory).nodes] == before


def test_a_node_waiting_to_join_can_be_killed(shared_cluster: Any) -> None:
    statefile.send_request(shared_cluster.directory, 60, do="start", node="n9", like="")
    done = shared_cluster.kvnode("kill", "n9")
    assert (done.returncode, done.stdout) == (0, "n9: gone\n"), done.stderr
    assert not any(node.id == "n9" for node in statefile.running(shared_cluster.directory).nodes)


def test_a_node_that_lost_its_disk_is_rebuilt_from_the_others(filled: Any) -> None:
    filled.kvnode("kill", "n3")
    shutil.rmtree(filled.directory / "n3")
    done = filled.kvnode("restart", "n3")
    assert done.returncode == 1, done.stderr
    assert "`kvnode replace n3 --data-dir" in done.stderr
    assert filled.node("n3").state == "waiting"
    done = filled.kvnode("replace", "n3", "--yes")
    assert (done.returncode, done.stdout.splitlines()[-1]) == (
        0,
        "n3 has replaced the old n3: ring 3 has n1, n2, n3",
    )
    assert filled.kvnode("status").returncode == 0
    assert [filled.kvnode("get", f"key/{number}", "--at", "n3").stdout for number in (0, 1)] == ["0\n", "1\n"]


def test_a_change_without_a_majority_is_rejected(filled: Any) -> None:
    """R39: a ring is decided by a majority."""
    for name in ("n2", "n3"):
        filled.kvnode("kill", name)
    done = filled.kvnode("replace", "n2", "n4", "--yes")
    assert done.returncode == 4, done.stderr
    assert "rejected: 1 of 3 nodes are reachable" in done.stderr
    for name in ("n2", "n3"):
        assert filled.kvnode("restart", name).returncode == 0
    assert filled.kvnode("replace", "n2", "n4", "--yes").returncode == 0


def test_a_cluster_grows_shrinks_and_restarts_with_its_current_members(filled: Any) -> None:
    done = filled.kvnode("join", "n4", "--dry-run")
    assert (done.returncode, names(filled)) == (0, ["n1", "n2", "n3"])
    done = filled.kvnode("join", "n4", "--yes", "--json")
    assert (done.returncode, json.loads(done.stdout)["done"], names(filled)) == (0, True, ["n1", "n2", "n3", "n4"])
    transferred = json.loads(done.stdout)["transferred"]
    assert 0 < transferred["keys"] < transferred["bytes"]
    assert filled.kvnode("leave", "n2", "--yes").returncode == 0
    while any(node.id == "n2" for node in statefile.running(filled.directory).nodes):  # the node exits by itself
        time.sleep(0.1)
    statefile.send_request(
        filled.directory, 60, do="start", node="n2", like=""
    )  # It starts before n5 exists, so it does not know n5.
    assert filled.kvnode("replace", "n1", "n5", "--yes").returncode == 0
    done = filled.kvnode("join", "n2", "--yes")
    assert done.returncode == 0, done.stderr
    daemon.stop(filled.directory)
    config = plan.make(data_dir=filled.directory)
    assert sorted(node.id for node in config.nodes) == ["n2", "n3", "n4", "n5"]
    daemon.start(config, ["--data-dir", str(filled.directory), "--no-gateway"])
    assert filled.kvnode("status").returncode == 0


def test_a_join_blocked_by_an_unresponsive_node_can_be_aborted_and_retried(filled: Any) -> None:
    """R43: aborting does not depend on the joining node."""
    statefile.send_request(filled.directory, 60, do="start", node="n4", like="")
    while "n4" not in ring(filled)["candidates"]:
        time.sleep(0.1)
    filled.kvnode("pause", "n4")
    assert send_change(filled, "join", "n4", "", 0)["is_joint"]
    shown = filled.kvnode("ring").stdout
    assert "ring 2: 4 nodes, 256 partitions; n4 joins" in shown
    assert "waiting: n4 is not responding" in shown
    done = filled.kvnode("leave", "n1", "--yes")
    assert done.returncode == 4
    assert "in progress (ring 2: n4 joins), and cannot finish while n4 is not responding" in done.stderr
    assert "`kvnode abort --data-dir" in done.stderr
    assert filled.kvnode("abort", "--yes").returncode == 0
    assert names(filled) == ["n1", "n2", "n3"]
    filled.kvnode("resume", "n4")
    assert filled.kvnode("join", "n4", "--yes").returncode == 0
    assert filled.kvnode("status").returncode == 0


async def test_a_client_follows_membership_changes_without_errors(filled: Any) -> None:
    """R39: membership changes are invisible to applications."""
    has_ended = asyncio.Event()

    async def work(kv: kvclient.Kv, name: str) -> int:
        count = 0
        while not has_ended.is_set():
            count = (await kv.add(f"counter/{name}", 1)).value
            await kv.put(f"own/{name}", count, consistency="eventual")
            await kv.get(f"own/{name}", consistency="strong")
        return count

    async def watch(kv: kvclient.Kv, number: int) -> list[Any]:
        values = []
        async for item in kv.watch(f"watched/{number}"):
            values.append(item and item.value)
            if values[-1] == "last":
                break
        return values

    async with kvclient.connect(filled.addresses) as kv, asyncio.TaskGroup() as group:
        for number in range(KEYS):
            await kv.put(f"watched/{number}", "first", consistency="strong")
        watchers = [group.create_task(watch(kv, number)) for number in range(KEYS)]
        workers = [group.create_task(work(kv, str(number))) for number in range(8)]
        for command in (["join", "n4"], ["replace", "n1", "n5"], ["leave", "n2"]):
            done = await asyncio.to_thread(filled.kvnode, *command, "--yes")
            assert done.returncode == 0, done.stderr
        async with asyncio.timeout(120):  # the leaving node may exit before the client learns the new ring
            while not set(kv._pool.links) == set(kv._pool.table.names) == {"n3", "n4", "n5"}:
                await asyncio.sleep(0.1)
        for number in range(KEYS):
            await kv.put(f"watched/{number}", "last", consistency="strong")
        assert [await watcher for watcher in watchers] == [["first", "last"]] * KEYS
        has_ended.set()
        counts = [await worker for worker in workers]
        for number, count in enumerate(counts):
            assert (await kv.get(f"counter/{number}", consistency="strong")).value == count
            # Only one replica had the write at first.
            while (await kv.get(f"own/{number}", consistency="strong")).value != count:
                await asyncio.sleep(0.1)


def test_a_node_that_changes_its_address_is_found_at_the_new_one(filled: Any) -> None:
    """R44: a node's address is not part of its identity."""
    file = filled.directory / "cluster.toml"
    port, other = str(filled.config.nodes[1].port), str(plan.free_ports(1)[0])
    file.write_text(file.read_text().replace(f"port = {port}\n", f"port = {other}\n"))
    assert filled.kvnode("restart", "n2").returncode == 0
    while (node := ring(filled)["nodes"][1])["address"] != f"127.0.0.1:{other}" or node["state"] != "serving":
        time.sleep(0.1)
    assert filled.kvnode("status").returncode == 0


def test_apply_updates_the_ring_from_an_edited_cluster_file(filled: Any, tmp_path: Path) -> None:
    """Reduce the replica count to two and raise it again. The fixture checks that no key is lost."""
    file, config = tmp_path / "cluster.toml", filled.config
    for copies, epoch in ((2, 3), (3, 5)):
        stores = {name: store.with_quorums(copies, 2, copies // 2 + 1) for name, store in config.stores.items()}
        heavy = replace(config.nodes[0], weight=2.5, zone="a")
        file.write_text(replace(config, stores=stores, nodes=(heavy, *config.nodes[1:])).to_toml())
        planned = kvnode("plan", "--config", str(file))
        assert planned.returncode == 0, planned.stderr
        assert "replicas or weights change" in planned.stdout
        assert ring(filled)["epoch"] == epoch - 2
        done = kvnode("apply", "--yes", "--config", str(file))
        assert done.returncode == 0, done.stderr
        stats = ring(filled)
        assert (stats["epoch"], stats["stores"]["default"], stats["nodes"][0]["weight"]) == (epoch, [copies, 2, 2], 2.5)
        assert filled.kvnode("status", "--wait", "60").stdout.startswith("all is well")
    done = kvnode("apply", "--yes", "--config", str(file))
    assert done.returncode == 4
    assert "ring 5 already matches the cluster file" in done.stderr
    file.write_text(replace(config, partitions=8).to_toml())
    assert (
        "cannot change the number of partitions from 256 to 8" in kvnode("apply", "--yes", "--config", str(file)).stderr
    )
    more = tuple(
        replace(config.nodes[0], id=name, port=port)
        for name, port in zip(("n4", "n5"), plan.free_ports(2), strict=True)
    )
    file.write_text(replace(config, nodes=(heavy, *config.nodes[1:], *more)).to_toml())
    assert "n4 is not running; without --dry-run it would be started" in kvnode("plan", "--config", str(file)).stdout
    done = kvnode("apply", "--yes", "--config", str(file))
    assert (done.returncode, names(filled)) == (0, ["n1", "n2", "n3", "n4", "n5"]), done.stderr


def test_only_apply_changes_n_w_and_r_together_and_it_does_what_the_plan_shows(tmp_path: Path) -> None:
    two = Replication(2, 2, 2).applied_to(plan.on_free_ports(configuration.local(2, tmp_path / "data")))
    file, saved = tmp_path / "cluster.toml", two.data_dir / "cluster.toml"
    file.write_text(two.to_toml())

    def sizes(config: configuration.Config) -> set[tuple[int, int, int]]:
        return {(store.replicas, store.w, store.r) for store in config.stores.values()}

    with daemon.cluster(Replication().applied_to(replace(two, nodes=two.nodes[:1]))):
        planned = json.loads(kvnode("plan", "--json", cwd=tmp_path).stdout)
        applied = json.loads(kvnode("apply", "--yes", "--json", cwd=tmp_path).stdout)
        assert (planned["gets"], planned["critical"]) == ({"n2": 256}, applied["critical"])
        assert [node["owns"] for node in planned["nodes"]] == [node["owns"] for node in applied["nodes"]]
        assert [node["address"] for node in applied["nodes"]] == [node.address for node in two.nodes]
        file.write_text(Replication(1).applied_to(two).to_toml())
        statefile.send_request(two.data_dir, 30, do="reload", config=str(file))
        assert sizes(configuration.load(saved)) == {(2, 2, 2)}
    shutil.copy(file, saved)
    assert sizes(plan.make(data_dir=two.data_dir)) == {(2, 2, 2)}
