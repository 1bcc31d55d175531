"""A salvage names the partitions of which it has no replica, and does not report success (R91)."""

from __future__ import annotations

import json
from contextlib import closing

import msgpack
import pytest
from click.testing import CliRunner

from kvnode.config import Limits, local
from kvnode.core.quorum import Quorums
from kvnode.core.ring import get_ring
from kvnode.server.cluster.view import initial_epoch
from kvnode.server.process.ring_snapshot import make_snapshot
from kvnode.server.stopped import engine_of
from kvnode.server.storage import backends, row_codec
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.continuous import writer
from kvnode.tools.cli.app import cli

pytestmark = pytest.mark.slow
NAMES = ("n1", "n2", "n3", "n4", "n5")
_FIVE = initial_epoch(local(5))
FIRST = _FIVE._replace(ring=_FIVE.ring._replace(partitions=16, stores={"default": Quorums(3, 2, 2)}))


def later(**changes):
    """Return an epoch after a change, whose ring has the ids of the nodes."""
    nodes = tuple(node._replace(node_id=int(node.id[1:])) for node in FIRST.ring.nodes)
    return FIRST._replace(number=3, ring=FIRST.ring._replace(**{"nodes": nodes, **changes}))


def directory(root, name, epoch=FIRST, *, node_id=None, has_served=True, rows=(), meta=None):
    path, own_id = root / name, node_id or int(name[1:])
    with closing(DataDirectory.open(path, cluster="c", node=name, random_bits=lambda _: own_id, volatile=False)) as own:
        if has_served:
            own.mark_bound()
            own.save_ring(make_snapshot(epoch))
    peers = [peer for peer in NAMES if peer != name and has_served]
    meta = {f"binding/{peer}": msgpack.packb([peer, int(peer[1:]), 1, 1]) for peer in peers} | (meta or {})
    meta |= {"ring": epoch.pack()} if epoch.number > 1 else {}
    keys = {row_codec.meta_key(key): value for key, value in meta.items()}
    with closing(backends.load(engine_of(path)).open(path / "rows", Limits())) as database:
        database.write([*rows, *((key, row_codec.encode_meta(key, row)) for key, row in keys.items())], has_index=False)
        database.flush()
    return path


def salvage(*paths, options=("--json",)):
    file = paths[0].parent / "out.gz"
    result = CliRunner().invoke(cli, ["salvage", *map(str, paths), "--output", str(file), *options])
    with file.open("rb") as written:
        assert archive.check(written, "out.gz").salvaged
    return result.exit_code, json.loads(result.stdout) if options else result.stdout


def lacked_by(name, ring=FIRST.ring, replicas=3):
    table = get_ring(ring.nodes, ring.partitions)
    return [at for at, order in enumerate(table.preference) if table.names.index(name) not in order[:replicas]]


def test_the_partitions_without_a_survivor_are_named(tmp_path):
    path = directory(tmp_path, "n1")
    code, report = salvage(path)
    assert (code, report["lost_partitions"]) == (5, {"default": lacked_by("n1")})
    assert report["missing_nodes"] == ["n2", "n3", "n4", "n5"]
    assert f"no surviving replica of {len(lacked_by('n1'))} of 16 partitions" in salvage(path, options=())[1]


def test_only_a_store_with_fewer_replicas_loses_partitions_with_two_nodes(tmp_path):
    epoch = later(stores={**FIRST.ring.stores, "cache": Quorums(1, 1, 1)})
    assert salvage(*(directory(tmp_path / "three", name) for name in NAMES[:3]))[1]["lost_partitions"] == {}
    code, report = salvage(*(directory(tmp_path / "one", name, epoch) for name in NAMES[:3]))
    assert (code, list(report["lost_partitions"])) == (5, ["cache"])


def test_a_replacement_has_the_partitions_of_the_node_that_it_replaced(tmp_path):
    first, *others = later().ring.nodes
    epoch = later(nodes=(first._replace(id="n6", node_id=6, place="n1"), *others))
    epoch = epoch._replace(addresses={**epoch.addresses, "n6": ("host", 1)})
    assert salvage(directory(tmp_path, "n6", epoch))[1]["lost_partitions"] == {"default": lacked_by("n1")}


def test_a_new_replica_of_a_joint_ring_is_no_survivor(tmp_path):
    # n1 is about to get more partitions, but it may have received none of their keys yet.
    epoch = later()
    epoch = epoch._replace(next=epoch.ring._replace(nodes=epoch.ring.nodes[:3]))
    code, report = salvage(directory(tmp_path, "n1", epoch))
    assert (code, report["lost_partitions"]) == (5, {"default": lacked_by("n1")})


@pytest.mark.parametrize("epoch", [FIRST, later()], ids=["names", "ids"])
def test_the_empty_disk_of_a_lost_node_is_no_survivor(tmp_path, epoch):
    empty = directory(tmp_path, "n2", node_id=22, has_served=False)
    assert salvage(directory(tmp_path, "n1", epoch), empty)[1]["lost_partitions"] == {"default": lacked_by("n1")}


def test_a_directory_without_its_identity_is_recognized_by_its_peers(tmp_path):
    path = directory(tmp_path, "n1")
    (path / "identity.json").write_text("damaged")
    assert salvage(path)[1]["lost_partitions"] == {"default": lacked_by("n1")}


def test_a_salvage_without_a_ring_does_not_report_success(tmp_path):
    path = directory(tmp_path, "n1")
    (path / "ring.json").write_text("damaged")
    code, report = salvage(path, options=())
    assert (code, "whole partitions may be missing" in report) == (5, True)


def test_damage_is_a_loss_unless_each_partition_has_an_undamaged_majority(tmp_path):
    epoch = later(nodes=later().ring.nodes[:3])
    damaged = directory(tmp_path, "n1", epoch, rows=[(b"\0\0default\0k", b"damaged")])
    code, report = salvage(damaged)
    assert (code, report["damaged_rows"], report["lost_partitions"]) == (5, 1, {})
    intact = [directory(tmp_path, name, epoch) for name in ("n2", "n3")]
    assert [salvage(damaged, intact[0])[0], salvage(damaged, *intact)[0]] == [5, 0]


def test_a_minority_of_the_replicas_may_hold_half_a_transaction_and_is_no_success(tmp_path):
    # A transaction may have written one key to n1 and n2, and another to n2 and n3. n1 shows no trace of the second.
    epoch = later(nodes=later().ring.nodes[:3])
    n1, n2 = (directory(tmp_path, name, epoch) for name in ("n1", "n2"))
    code, report = salvage(n1)
    assert (code, report["has_loss"], report["lost_partitions"]) == (5, True, {})
    assert "transactions that are not named below may be incomplete" in salvage(n1, options=())[1]
    assert salvage(n1, n2)[0] == 0


@pytest.mark.parametrize(
    "seen_of_n2",
    [{"binding/n2": msgpack.packb(["n2", 2, 2, 1])}, {"told/n2": (7).to_bytes(8, "big")}],
    ids=["a later start", "later writes"],
)
def test_a_disk_snapshot_that_a_peer_knows_to_be_outdated_is_no_success(tmp_path, seen_of_n2):
    epoch = later(nodes=later().ring.nodes[:3])
    n1, n2 = directory(tmp_path, "n1", epoch, meta=seen_of_n2), directory(tmp_path, "n2", epoch)
    code, report = salvage(n1, n2)
    assert (code, report["outdated_directories"]) == (5, [str(n2)])


def test_a_salvage_does_not_replace_a_continuous_backup(tmp_path):
    with writer.opened(file := tmp_path / "shop.db"):
        before = file.read_bytes()
    result = CliRunner().invoke(cli, ["salvage", str(directory(tmp_path, "n1")), "--output", str(file)])
    assert "erase all its points" in f"{result.output}{result.exception}"
    assert (bool(result.exit_code), file.read_bytes()) == (True, before)
