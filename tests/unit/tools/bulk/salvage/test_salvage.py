"""Salvage decides each key as a Paxos round among the survivors would, and changes nothing that it reads (R91)."""

from __future__ import annotations

import gzip
import json
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest
from click.testing import CliRunner
from support.fixed_schedules import catch
from support.scripted_cluster import ScriptedCluster
from support.world import World

import kvclient
from kvclient.errors import ConfigError
from kvclient.net.addressing.addresses import parse_seeds
from kvclient.wire.lock_keys import queue_key
from kvclient.wire.values import NO_BALLOT, body_pack
from kvnode.config import Limits, StoreConfig
from kvnode.core.model import dedup
from kvnode.core.model.intents import make_commit_record
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.server import messages as m
from kvnode.server.cluster.view import ring_key
from kvnode.server.process.ring_snapshot import make_snapshot
from kvnode.server.stopped import engine_of
from kvnode.server.storage import backends, row_codec
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.replica_merge import Survivors, Transactions
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.restore import restore
from kvnode.tools.bulk.salvage.salvage import Salvaged, salvage
from kvnode.tools.cli.app import cli

COMMITS = (m.Records, m.Commits, m.Hints)


def open_directory(path: Path, cluster: str = "test") -> DataDirectory:
    return DataDirectory.open(path, cluster=cluster, node=path.name, random_bits=lambda _: 1, volatile=False)


def store_rows(path: Path, rows: dict[bytes, bytes]) -> None:
    with closing(backends.load(engine_of(path)).open(path / "rows", Limits())) as database:
        database.write(list(rows.items()), has_index=False)
        database.flush()


def disks(world: World, root: Path, *indexes: int) -> list[Path]:
    """Copy the simulated disks of some nodes into real data directories."""
    paths = [root / f"n{index + 1}" for index in indexes]
    for index, path in zip(indexes, paths, strict=True):
        open_directory(path).close()
        store_rows(path, world.hosts[index].engine.disk.rows)
    return paths


def salvaged(world: World, root: Path, *indexes: int) -> tuple[dict[str, Any], Salvaged]:
    result = salvage(disks(world, root, *indexes), root / "out.gz")
    lines = map(jsonl.parse, gzip.decompress((root / "out.gz").read_bytes()).splitlines())
    return {line.key: line.value for line in lines if line}, result


def test_an_acknowledged_write_without_a_commit_is_salvaged_and_counted(tmp_path: Path) -> None:
    world = World()
    world.put("old", b"1")
    world.put("deleted", b"1")
    world.run(5.0)
    catch(world, *COMMITS, optional=True)
    calls = [world.put("new", b"2", at=1), world.delete("deleted", at=1)]
    world.run()
    assert [call.kind for call in calls] == [m.Applied] * 2
    values, result = salvaged(world, tmp_path, 0)
    assert (values, result.unconfirmed) == ({"old": b"1", "new": b"2"}, 2)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_stale_survivor_does_not_revive_old_values(tmp_path: Path, order: tuple[int, int]) -> None:
    world = World()
    for key in ("changed", "deleted", "deleted eventually", "changed eventually"):
        world.put(key, b"old")
    world.run(5.0)
    world.crash(0)
    world.put("changed", b"new", at=1)
    world.delete("deleted", at=1)
    world.write("deleted eventually", None, at=1)
    world.write("changed eventually", b"new", at=1)
    world.run(5.0)
    values, result = salvaged(world, tmp_path, *order)
    assert (values, result.unconfirmed) == ({"changed": b"new", "changed eventually": b"new"}, 0)


def test_the_greatest_ballot_wins_over_a_greater_version_and_its_eventual_writes() -> None:
    first, abandoned, identity = (ballot_make(stamp, 1, 1, 1) for stamp in (1, 2, 3))
    chosen, dead = (Record(body_pack(version_strong(at, 0), 0, 1, b"\0v"), b"") for at in (first, abandoned))
    states = [
        EMPTY_KEY_STATE._replace(accepted_ballot=abandoned, accepted=dead),
        EMPTY_KEY_STATE._replace(committed_ballot=identity, committed=chosen),
    ]
    assert Survivors(states).body() == chosen.body
    on_absent, on_chosen = (body_pack(version_eventual(base, 9, 1), 0, 1, b"\0e") for base in (NO_BALLOT, first))
    assert Survivors(states, [entry_make(on_absent, absent=True)]).body() == chosen.body
    assert Survivors(states, [entry_make(on_chosen, absent=False)]).body() == on_chosen


@pytest.mark.parametrize("is_settled", [False, True])
def test_a_write_is_salvaged_although_its_base_is_lost(is_settled: bool) -> None:
    """R38, R91: the write is based on a folded write to an absent key, and the only survivor has missed that fold."""
    ballot = ballot_make(5, 1, 1, 1)
    written = body_pack(version_eventual(NO_BALLOT, 9, 1), 0, 1, b"\0e")
    state = EMPTY_KEY_STATE._replace(overlay=entry_make(written, absent=False))
    if is_settled:
        tombstone = Record(body_pack(version_strong(ballot, 0), 0, 1, b""), b"")
        state = state._replace(committed_ballot=ballot, committed=tombstone, settled=True)
    assert Survivors([state]).body() == written


def test_a_write_that_exists_only_as_a_hint_is_salvaged(tmp_path: Path) -> None:
    world = World(5)
    owners = world.owners("k")
    fallback = next(index for index in range(5) if index not in owners)
    for index in owners:
        world.crash(index)
    call = world.write("k", b"hinted", at=fallback, w=0)
    world.run(1.0)
    assert call.outcome == "applied"
    assert salvaged(world, tmp_path, fallback)[0] == {"k": b"hinted"}


def test_the_intents_of_a_committed_transaction_are_applied(tmp_path: Path) -> None:
    world = World()
    catch(world, m.ResolveIntent)
    world.transact(dict.fromkeys("abcdef", b"v"))
    world.run()
    for index in range(3):
        values, result = salvaged(world, tmp_path / str(index), index)
        assert (values, result.doubts) == (dict.fromkeys("abcdef", b"v"), [])


def far_apart(world: World) -> tuple[str, str, int, int]:
    """Return two keys, and for each a replica that does not replicate the other."""
    for key in map(str, range(100)):
        first, second = set(world.owners("p")), set(world.owners(key))
        if first != second:
            return "p", key, min(first - second), min(second - first)
    raise AssertionError("all keys have the same replicas")


@pytest.mark.slow
def test_an_intent_with_an_unknown_outcome_is_discarded_and_reported(tmp_path: Path) -> None:
    world = World(5)
    primary, secondary, _, survivor = far_apart(world)
    world.put(secondary, b"old")
    world.run(5.0)
    catch(world, m.ResolveIntent)
    world.transact({primary: b"new", secondary: b"new"}, at=far_apart(world)[2])
    world.run()
    values, result = salvaged(world, tmp_path, survivor)
    assert values == {secondary: b"old"}
    (transaction,) = result.stats()["incomplete_transactions"]
    assert not transaction["committed"]
    assert {each["key"] for each in transaction["keys"]} == {primary, secondary}


def test_a_committed_transaction_with_a_lost_secondary_is_reported(tmp_path: Path) -> None:
    world = World(5)
    primary, secondary, survivor, _ = far_apart(world)
    catch(world, m.ResolveIntent)
    world.transact({primary: b"new", secondary: b"new"}, at=survivor)
    world.run()
    values, result = salvaged(world, tmp_path, survivor)
    assert values == {primary: b"new"}
    assert [(doubt.is_committed, doubt.keys) for doubt in result.doubts] == [(True, [world.row_key(secondary)])]
    assert result.has_loss
    assert f"may be missing from {secondary!r} in store 'default'" in result.findings()[-1]


@pytest.mark.slow
async def test_crdts_are_joined_and_the_result_restores(tmp_path: Path) -> None:
    old, new = (ScriptedCluster(merging=("counter", "set", "siblings")) for _ in range(2))
    try:
        for cluster in (old, new):
            await cluster.start()
        await (await old.connect()).add("lock-tokens", 7)
        for one, other in ((0, 1), (0, 2), (1, 2)):
            old.world.cut(one, other)
        for index in (0, 1):
            old.everywhere(lambda message, index=index: old.answer(message, index))  # type: ignore[misc]
            kv = await old.connect()
            await kv.store("counter").add("n", 3 + index, w=1)
            await kv.store("set").add("s", [str(index)], w=1)
            await kv.store("siblings").put("c", index, beside=True, w=1)
        await kv.put("expiring", 1, ttl=3600, w=1)
        await kv.put(queue_key("lock"), 1, w=1)
        _, result = salvaged(old.world, tmp_path, 0, 1)
        assert result.summary.keys == 5
        job = importer.ImportJob(str(tmp_path / "out.gz"), "default", True, 5.0, "strong", 1, False, None, again=False)
        target, copy = Target(parse_seeds([node.address for node in new.nodes]).addresses, ()), await new.connect()
        with archive.verified(job.file, rereads=True) as (file, summary):
            assert archive.SALVAGE_WARNING in summary.describe()
            assert (await restore.run_restore(copy, target, job, file, summary)).is_complete
        found: list[kvclient.Item] = [
            await copy.store(store).get(key, consistency="strong")  # type: ignore[misc]
            for store, key in (("counter", "n"), ("set", "s"), ("siblings", "c"), ("default", "lock-tokens"))
        ]
        counter = pytest.approx(1000 * new.now_ms(), abs=60e6)
        assert [sorted(item.siblings) for item in found] == [[7], [["0", "1"]], [0, 1], [counter]]
    finally:
        await old.close()
        await new.close()


def test_damaged_expired_and_internal_rows_are_left_out(tmp_path: Path) -> None:
    world = World()
    world.put("good", b"1")
    world.put("bad", b"1")
    world.run(5.0)
    rows, ballot = world.hosts[0].engine.disk.rows, ballot_make(1, 1, 1, 1)
    rows[world.row_key("bad")] = rows[world.row_key("bad")][:-1]
    for key, expires_ms in ((world.row_key("expired"), 1), (ring_key(1), 0)):
        record = Record(body_pack(version_strong(ballot, 0), expires_ms, 1, b"\0v"), b"")
        state: KeyState = EMPTY_KEY_STATE._replace(committed_ballot=ballot, committed=record)
        rows[key] = row_codec.encode(key, state)
    values, result = salvaged(world, tmp_path / "alone", 0)
    assert (values, result.stats()["damaged_rows"]) == ({"good": b"1"}, 1)
    assert result.stats()["expired"] == 1
    assert any(line.startswith("1 expired key left out; this machine's clock") for line in result.findings())
    assert salvaged(world, tmp_path / "both", 0, 1)[0] == {"good": b"1", "bad": b"1"}


def test_the_command_warns_reports_and_changes_nothing(tmp_path: Path) -> None:
    world = World()
    world.put("k", b"1")
    world.run(5.0)
    (directory,) = disks(world, tmp_path, 0)

    def files() -> dict[Path, tuple[int, bytes]]:
        paths = [directory, *directory.rglob("*")]
        return {path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"") for path in paths}

    before = files()
    result = CliRunner().invoke(cli, ["salvage", str(directory), f"{directory}/.", "--output", "-", "--json"])
    report, warning = result.stderr.splitlines()
    assert (result.exit_code, json.loads(report)["keys"]) == (0, 1)
    assert archive.SALVAGE_WARNING in warning
    assert b'"key":"k"' in gzip.decompress(result.stdout_bytes)
    assert files() == before


def test_unsuitable_directories_are_rejected(tmp_path: Path) -> None:
    one, other = disks(World(), tmp_path, 0, 1)
    out = tmp_path / "out.gz"
    with pytest.raises(ConfigError, match=f"name the nodes' own directories: {one} {other}"):
        salvage([tmp_path], out)
    with pytest.raises(ConfigError, match="name the directory that contains it"):
        salvage([one / "rows"], out)
    with pytest.raises(ConfigError, match="must stay unchanged"):
        salvage([one], one / "out.gz")
    running = open_directory(one)
    with pytest.raises(ConfigError, match="in use by pid"):
        salvage([one], out)
    running.close()
    open_directory(tmp_path / "foreign", "another").close()
    (tmp_path / "foreign" / "identity.json").replace(other / "identity.json")
    with pytest.raises(ConfigError, match="different clusters"):
        salvage([one, other], out)
    assert not out.exists()
    (other / "identity.json").write_text("damaged")
    assert salvage([one, other], out).summary.keys == 0


def member(path: Path, node_id: int, *others: int, epoch: int = 1) -> Path:
    """Create the data directory of a node that has served, and that knows the node ids `others`."""
    directory = DataDirectory.open(path, cluster="test", node="n", random_bits=lambda _: node_id, volatile=False)
    directory.mark_bound()
    directory.save_ring({"epoch": epoch, "partitions": 256})
    directory.close()
    values = {row_codec.meta_key(f"binding/n{other}"): msgpack.packb([f"n{other}", other, 1, 1]) for other in others}
    store_rows(path, {key: row_codec.encode_meta(key, value) for key, value in values.items()})
    return path


def test_a_salvaged_backup_keeps_the_hash_tags_of_its_stores(tmp_path: Path) -> None:
    """R162, R163."""
    world = World(store=StoreConfig(hash_tags=True))
    world.put("a{t}", b"1")
    world.run(5.0)
    (path,) = disks(world, tmp_path, 0)
    directory = open_directory(path)
    directory.save_ring(make_snapshot(world.hosts[0].node.view.membership, ["default"]))
    directory.mark_clean()
    directory.close()
    summary = salvage([path], tmp_path / "out.gz").summary
    assert (summary.keys, summary.settings) == (1, {"default": {"hash_tags": True}})


@pytest.mark.slow
def test_clusters_with_the_same_name_are_distinguished_by_node_ids(tmp_path: Path) -> None:
    one, two, three = member(tmp_path / "1", 1, 2), member(tmp_path / "2", 2, 1, 3), member(tmp_path / "3", 3, 4)
    assert salvage([one, three, two], tmp_path / "out.gz").outdated == []
    for foreign in (member(tmp_path / "foreign", 7, 8, 9), member(tmp_path / "single", 6)):
        with pytest.raises(ConfigError, match=r"different clusters .* no node id in common"):
            salvage([one, foreign, two], tmp_path / "out.gz")


def test_a_directory_from_an_older_ring_or_an_earlier_start_is_reported(tmp_path: Path) -> None:
    left, copy = member(tmp_path / "left", 1, 2), member(tmp_path / "copy", 2, 3, epoch=3)
    member(tmp_path / "current", 2, epoch=3)
    current = member(tmp_path / "current", 2, 3, epoch=3)
    result = salvage([left, copy, current], tmp_path / "out.gz")
    assert result.stats()["outdated_directories"] == [str(copy), str(left)]
    assert f"{left} is older than another directory, and may bring back deleted keys" in result.findings()


def test_a_store_with_only_released_locks_is_listed_so_that_its_tokens_are_raised(tmp_path: Path) -> None:
    world = World()
    world.put("lock", b"held")
    world.delete("lock")
    world.run(5.0)
    values, result = salvaged(world, tmp_path, 0)
    assert (values, list(result.summary.stores)) == ({}, ["default"])


@pytest.mark.parametrize(("is_chosen", "lacking"), [(True, []), (False, [[b"secondary"]])])
def test_a_later_write_of_the_client_does_not_prove_a_proposed_commit(is_chosen: bool, lacking: list[Any]) -> None:
    """The proposal may have been fenced on the lost disks, and the client may have continued after that abort."""
    series, ballot = b"s" * 8, ballot_make(1, 1, 1, 1)
    body, primary, secondary = (
        body_pack(version_strong(ballot, 0), 0, 1, b"\0v"),
        dedup.DedupTable(),
        dedup.DedupTable(),
    )
    primary.commit_records[series, 1] = make_commit_record(series, 1, [b"secondary"])
    secondary.record(series, 2, 2, dedup.completed(dedup.APPLIED, 1, 2))
    commit = Record(body, primary.encode())
    proposed = EMPTY_KEY_STATE._replace(accepted_ballot=ballot, accepted=commit)
    chosen = EMPTY_KEY_STATE._replace(committed_ballot=ballot, committed=commit)
    keys = {
        b"primary": Survivors([chosen if is_chosen else proposed]),
        b"secondary": Survivors([chosen._replace(committed=Record(body, secondary.encode()))]),
    }
    transactions = Transactions()
    for step in (transactions.discover, transactions.examine):
        for key, survivors in keys.items():
            step(key, survivors)
    assert [doubt.keys for doubt in transactions.doubts()] == lacking


def test_a_salvage_keeps_the_backup_at_its_output(tmp_path: Path) -> None:
    open_directory(tmp_path / "n1").close()
    store_rows(tmp_path / "n1", {})
    salvage([tmp_path / "n1"], tmp_path / "out.gz")
    former = (tmp_path / "out.gz").read_bytes()
    salvage([tmp_path / "n1"], tmp_path / "out.gz")
    assert [kept.read_bytes() for kept in tmp_path.glob("out.kept-*.gz")] == [former]
