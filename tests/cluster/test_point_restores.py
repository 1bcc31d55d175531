"""Restoring from a continuous backup, on real nodes."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event

import pytest
from support.continuous_files import INTERVAL_MS, SCOPE, START_MS, add_point, page
from support.real_clusters import RealCluster

import kvclient.sync
from kvclient import KvError
from kvnode.tools.bulk.continuous import reader, writer
from kvnode.tools.bulk.continuous.point import Point

pytestmark = [pytest.mark.slow, pytest.mark.long]


def until(holds: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline_s, "the condition has not come true"
        time.sleep(0.1)


@contextmanager
def following(cluster: RealCluster, path: Path) -> Iterator[None]:
    with cluster.start("backup", "--follow", "--every", "1s", str(path)) as follower:
        try:
            yield
        finally:
            follower.kill()


def newest(path: Path) -> Point | None:
    if not path.exists():
        return None
    with reader.opened(path) as file:
        return file.newest()


def next_point(path: Path) -> Point:
    """Wait for a point that was taken after this call."""
    now_ms = time.time() * 1000
    until(lambda: (point := newest(path)) and point.time_ms > now_ms)
    return newest(path)


def values(cluster: RealCluster, store: str = "default") -> dict[str, object]:
    with kvclient.sync.connect(cluster.addresses) as kv:
        return {item.key: item.value for item in kv.store(store, consistency="strong").scan(complete=True)}


def test_a_bad_deploy_is_undone_from_the_point_that_its_preview_names(cluster: RealCluster, tmp_path: Path) -> None:
    path = tmp_path / "shop.db"

    def restore(*words: str, stdin: str = "", store: str = "orders"):
        return cluster.kvnode("restore", str(path), "--store", store, *words, stdin=stdin.encode())

    with following(cluster, path), kvclient.sync.connect(cluster.addresses) as kv:
        orders = kv.store("orders")
        orders.put_many({"changed": "paid", "deleted": "open"})
        good = next_point(path).describe()
        orders.put_many({"changed": "broken", "created": "broken", "repaired": "broken"})
        orders.delete("deleted")
        kv.store("junk").put("created", "broken")
        with orders.lock("locks/a", ttl=60) as lock:
            token = lock.token
        bad = next_point(path).describe()

        preview = restore("--at", good, "--dry-run", "--jsonl").stdout
        listed = [(line["key"], line["point"]) for line in map(json.loads, preview.splitlines())]
        assert listed == [(key, good) for key in ("changed", "created", "deleted", "repaired")]
        assert f"is a preview of the point at {good}" in restore("--only", "-", "--at", bad, stdin=preview).stderr
        assert "no --into" in restore("--only", "-", "--into", "orders", stdin=preview).stderr
        assert json.loads(restore("--at", good, "--prefix", "c", "--json").stdout)["newer"] == 1
        assert values(cluster, "orders") == {"changed": "broken", "created": "broken", "repaired": "broken"}

        orders.put("repaired", "by hand")
        assert restore("--only", "-", "--delete", stdin=preview).returncode == 3
        assert values(cluster, "orders") == {"changed": "paid", "deleted": "open", "repaired": "by hand"}
        with orders.lock("locks/a", ttl=60) as lock:
            assert lock.token > token

        preview = restore("--at", good, "--dry-run", "--jsonl", store="junk").stdout
        assert "1 key deleted" in restore("--only", "-", "--delete", stdin=preview, store="junk").stdout

    assert cluster.kvnode("backup", str(tmp_path / "before.gz"), "--from", str(path)).returncode == 0
    nodes = json.loads(cluster.kvnode("status", "--json").stdout)["nodes"]
    assert [(node["last_backup_ms"], node["last_point_ms"] > 0) for node in nodes] == [(0, True)] * 3


def test_one_preview_undoes_a_tenant_in_several_stores_and_deletes_only_on_request(new_cluster, tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    stores = ["carts", "orders", "users"]
    with new_cluster("shop", nodes=1) as cluster, kvclient.sync.connect(cluster.addresses) as kv:

        def restore(*words: str, stdin: str = ""):
            return cluster.kvnode("restore", str(path), *words, stdin=stdin.encode())

        def everything() -> list[dict[str, object]]:
            return [values(cluster, name) for name in stores]

        for name in stores:
            kv.store(name).put_many({"acme/1": "good", "acme-2/1": "good"})
        with following(cluster, path):
            good = next_point(path).describe()
        for name in stores:
            kv.store(name).put_many({"acme/1": "broken", "acme/2": "broken", "acme-2/1": "paid", "acme-2/2": "new"})
        damaged = everything()
        chosen = ["--at", good, "--match", "acme/*", *(f"--store={name}" for name in stores)]
        preview = restore(*chosen, "--dry-run", "--jsonl").stdout
        listed = [(line["store"], line["key"]) for line in map(json.loads, preview.splitlines())]
        assert listed == [(name, key) for name in stores for key in ("acme/1", "acme/2")]

        refused = restore("--only", "-", stdin=preview)
        assert (refused.returncode, everything()) == (2, damaged)
        assert "would delete 3 keys that the point lacks ('acme/2' in store 'carts', " in refused.stderr
        edited = preview.replace('"users","key":"acme/1"', '"users","key":"acme/9"')
        assert (restore("--only", "-", "--delete", stdin=edited).returncode, everything()) == (2, damaged)

        done = json.loads(restore("--only", "-", "--delete", "--json", stdin=preview).stdout)["stores"]
        assert [(each["store"], each["replaced"], each["deleted"]) for each in done] == [(s, 1, 1) for s in stores]
        assert everything() == [{"acme/1": "good", "acme-2/1": "paid", "acme-2/2": "new"}] * 3

        for name in stores:
            kv.store(name).delete_many(["acme/1", "acme-2/1"])
        assert restore(*chosen).returncode == 0
        assert everything() == [{"acme/1": "good", "acme-2/2": "new"}] * 3


def test_a_finished_store_leaves_the_progress_of_an_unfinished_one(new_cluster, tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    with writer.opened(path) as file, file.drafting(SCOPE, is_whole=True) as draft:
        draft.put(page({"too long" * 1000: 1}, "carts") | page({"a": 1}, "orders"))
        draft.commit(START_MS, INTERVAL_MS)
    words = ["restore", str(path), "--store=carts", "--store=orders", f"--progress={tmp_path / 'progress'}"]
    with new_cluster("shop", nodes=1) as cluster:
        assert (cluster.kvnode(*words).returncode, values(cluster, "orders")) == (2, {"a": 1})
        assert "keeping the point of the interrupted restore" in cluster.kvnode(*words).stderr


def test_a_partial_restore_without_only_counts_the_keys_that_it_has_left(new_cluster, tmp_path: Path) -> None:
    path = str(tmp_path / "night.gz")
    with new_cluster("shop", nodes=1) as cluster, kvclient.sync.connect(cluster.addresses) as kv:

        def left(*words: str, stdin: str = "") -> tuple[int | None, bool | None]:
            done = cluster.kvnode("restore", path, "--store", "default", "--json", *words, stdin=stdin.encode())
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout).get("newer"), json.loads(done.stdout).get("newer_is_minimum")

        kv.put("order/1", "paid")
        assert cluster.kvnode("backup", path).returncode == 0
        kv.put_many(dict.fromkeys(["order/1", "order/2", "other"], "broken"))
        preview = cluster.kvnode("restore", path, "--store", "default", "--dry-run", "--jsonl").stdout
        with kv.lock("order/lock", ttl=60):
            assert left("--only", "-", stdin=preview) == (None, None)
            assert left("--prefix", "order/") == (1, False)
        assert values(cluster) == {"order/1": "paid", "order/2": "broken", "other": "broken"}


def test_a_new_cluster_has_every_default_write_acknowledged_before_the_newest_point(new_cluster, tmp_path) -> None:
    path = tmp_path / "shop.db"
    acknowledged_ms: dict[str, float] = {}
    is_lost = Event()

    def write(addresses: list[str], prefix: str) -> None:
        with kvclient.sync.connect(addresses) as kv:
            for key in map(f"{prefix}/{{}}".format, count()):
                if is_lost.wait(0.002):
                    return
                with suppress(KvError):
                    kv.put(key, key)
                    acknowledged_ms[key] = time.time() * 1000

    with new_cluster("lost") as lost, ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, lost.addresses, prefix) for prefix in "abc"]
        try:
            with following(lost, path):
                next_point(path)
                lost.control("kill", "n2")
                next_point(path)
                lost.control("restart", "n2")  # it lacks the writes of its outage
                lost.control("kill", "n1")
                written = len(acknowledged_ms)
                until(lambda: len(acknowledged_ms) > written + 10)
                next_point(path)
        finally:
            is_lost.set()
        for each in writers:
            each.result()

    point = newest(path)
    expected = {key: key for key, time_ms in acknowledged_ms.items() if time_ms < point.time_ms}
    with new_cluster("new", nodes=1) as new:
        done = new.kvnode("restore", str(path))
        assert (done.returncode, point.describe() in done.stderr) == (0, True), done.stderr
        assert len(expected) > written
        assert expected.items() - values(new).items() == set()


@pytest.mark.parametrize(("part", "issued"), [(("--store", "default"), 7), ((), 2**52)])
def test_no_fencing_token_repeats_after_the_restore_of_a_point_before_it(new_cluster, tmp_path, part, issued) -> None:
    with writer.opened(tmp_path / "shop.db") as file:
        early = add_point(file, {"order": "open"}, int(time.time() * 1000) - 30_000)
        add_point(file, {"order": "open", "lock-tokens": issued})
    with new_cluster("new", nodes=1) as new, kvclient.sync.connect(new.addresses) as kv:
        done = new.kvnode("restore", str(file.path), "--at", early.describe(), *part)
        assert done.returncode == 0, done.stderr
        with kv.lock("locks/a", ttl=60) as lock:
            assert lock.token > issued


@pytest.mark.parametrize("options", [(), ("--store", "default", "--at", "0s")])
def test_a_resumed_restore_keeps_its_point_but_only_in_the_same_cluster(new_cluster, tmp_path, options) -> None:
    with writer.opened(tmp_path / "shop.db") as file:
        command = ("restore", str(file.path), *options)
        first = add_point(file, {"order": "open", "large": "x" * 100_000}, int(time.time() * 1000) - 1000)
        with new_cluster("small", nodes=1, value_bytes_max=65_536) as small:
            assert "incomplete" in small.kvnode(*command).stdout
            add_point(file, {"order": "paid"}, int(time.time() * 1000))
            resumed = small.kvnode(*command).stderr
            assert (f"the point at {first.describe()}" in resumed, "keeping the point" in resumed) == (True, True)
    with new_cluster("other", nodes=1) as other:
        assert other.kvnode(*command).returncode == 0
        assert values(other) == {"order": "paid"}
