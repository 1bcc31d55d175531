"""Data directories are built from a backup completely or not at all, and never over data that was in use (R148)."""

from __future__ import annotations

import gzip
import hashlib
import secrets
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace
from itertools import count

import msgspec
import pytest
from simulation.small import CONFIG
from support.fixed_schedules import Broken, claim
from support.power_cuts import Disk, below, write_image
from support.simulated_backups import KEYS, backup

from kvclient import ConfigError, InvalidRequest
from kvnode.config import StoreConfig, local
from kvnode.server import stopped
from kvnode.server.cluster import epochs, generation
from kvnode.server.cluster.view import View
from kvnode.server.storage import backends, data_dir, name_codec, row_codec
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.name_index import NameIndex
from kvnode.tools.bulk.restore import restore_directories, restored_state
from kvnode.util import files
from scripts.harness.simulator.mutants import restores as mutants

NAMES = ["n1", "n2", "n3"]


@pytest.fixture(autouse=True)
def after_the_backup(monkeypatch):
    """Set the build's clock to the year 2100, because backups have the simulator's time. Syncs only cost time."""
    monkeypatch.setattr(restore_directories, "time", type("Clock", (), {"time": lambda: 4.1e9, "sleep": time.sleep}))
    monkeypatch.setattr(files, "sync", lambda descriptor: None)


@pytest.fixture
def config(tmp_path):
    return replace(CONFIG, data_dir=tmp_path / "data")


def restore(config, content=None, names=NAMES):
    path = config.data_dir.with_name("backup.gz")
    path.write_bytes(content or backup())
    restore_directories.restore(config, names, str(path))


def rows(config, name):
    with stopped.read_stopped(config.data_dir / name) as found:
        return dict(found.scan(b"", row_codec.META_PREFIX))


def opened(config, name):
    """Open a directory with the checks of a node's start."""
    return closing(
        DataDirectory.open(
            config.data_dir / name,
            cluster=config.cluster_name,
            node=name,
            random_bits=secrets.randbits,
            volatile=False,
            check=lambda backend, path, last: backend.check(path, config.limits, last),
        )
    )


def database_of(directory, config):
    return closing(backends.load(directory.identity.engine).open(directory.rows_path, config.limits))


def node_id(config):
    return data_dir.read_identity(config.data_dir / "n1").node_id


def edited(old, new):
    """Return the backup with one replacement in its keys' lines, and a matching checksum."""
    *lines, last = gzip.decompress(backup()).splitlines(keepends=True)
    assert old in b"".join(lines)
    content, summary = b"".join(lines).replace(old, new, 1), msgspec.json.decode(last)
    summary["end_of_backup"]["sha256"] = hashlib.sha256(content).hexdigest()
    return gzip.compress(content + msgspec.json.encode(summary) + b"\n")


def test_copies_equal_the_directory_that_a_node_builds_alone(config, tmp_path):
    alone = replace(config, data_dir=tmp_path / "alone")
    restore(config)
    restore(alone, names=["n2"])
    assert rows(config, "n1") == rows(config, "n2") == rows(config, "n3") == rows(alone, "n2")
    assert len({data_dir.read_identity(config.data_dir / name).node_id for name in NAMES}) == 3


def test_the_name_index_of_a_restored_directory_is_built_later_and_hidden_from_salvage(config):
    """R199"""
    restore(config)
    expected = sorted(name_codec.entries(rows(config, "n2")))
    with opened(config, "n2") as directory, database_of(directory, config) as database:
        index = NameIndex(database, 0)
        while not index.is_complete:
            index.build_step()
        assert database.first_keys(name_codec.PREFIX, name_codec.END, False, 10_000) == expected
        database.flush()
    with stopped.read_stopped(config.data_dir / "n2") as found:
        assert dict(found.scan()) == rows(config, "n1")
        assert list(found.scan_meta(""))
        assert not found.damage


@pytest.mark.slow
def test_each_key_is_on_exactly_its_replicas(tmp_path):
    config = replace(local(5, tmp_path / "data"), partitions=8)
    config = replace(config, stores={**config.stores, "sessions": StoreConfig("sessions", replicas=2)})
    names = [node.id for node in config.nodes]
    restore(config, names=names)
    with stopped.read_stopped(config.data_dir / "n1") as found:
        view = View(config, 0, epochs.load_epoch(found))
    stored = [rows(config, name) for name in names]
    keys = {key for each in stored for key in each}
    assert len(keys) > len(KEYS)
    for key in keys:
        assert view.is_row_key(key)
        assert {index for index, each in enumerate(stored) if key in each} == set(view.of_key(key).owners)


def with_quorums(stores, *sizes):
    """Return the backup with another N, Q1 and Q2 for some stores."""
    *lines, last = gzip.decompress(backup()).splitlines(keepends=True)
    summary = msgspec.json.decode(last)
    for store in stores:
        summary["end_of_backup"]["settings"][store].update(zip(("replicas", "q1", "q2"), sizes, strict=True))
    return gzip.compress(b"".join(lines) + msgspec.json.encode(summary) + b"\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "stores", "saved", "expected"),
    [
        (5, ["sessions"], (5, 4, 2), (5, 4, 2)),
        (3, ["sessions"], (5, 3, 3), (3, 2, 2)),
        (3, ["sessions", "default"], (1, 1, 1), (3, 2, 2)),
        (3, ["sets"], (2, 2, 2), (3, 2, 2)),
    ],
    ids=["its own", "too few nodes", "those of the default store", "declared in the file"],
)
def test_a_store_keeps_its_replicas_or_the_command_says_that_they_differ(
    tmp_path, capsys, nodes, stores, saved, expected
):
    """R146"""
    config, store = replace(local(nodes, tmp_path / "data"), partitions=8), stores[0]
    names = [node.id for node in config.nodes]
    restore(config, with_quorums(stores, *saved), names)
    with stopped.read_stopped(config.data_dir / "n1") as found:
        assert epochs.load_epoch(found).ring.quorums(store) == expected
    copies = Counter(key for name in names for key in rows(config, name) if key[2:].startswith(store.encode()))
    assert set(copies.values()) == {expected[0]}
    warnings = [
        line for line in capsys.readouterr().err.splitlines() if f"the backup has replicas = {saved[0]}" in line
    ]
    assert [repr(store) in line for line in warnings] == [True] * (saved != expected)


@pytest.mark.parametrize("saved", [(3, 1, 1), (0, 1, 1), ("3", 2, 2), (2, 3, 3)])
def test_invalid_quorums_in_a_backup_are_refused(config, saved):
    with pytest.raises(ConfigError, match="sessions"):
        restore(config, with_quorums(["sessions"], *saved))
    assert not config.data_dir.exists()


def test_the_fast_parser_agrees_with_the_general_one():
    lines = gzip.decompress(backup()).splitlines(keepends=True)
    usual = [line for line in lines if restored_state.parse_usual(line)]
    assert len(KEYS) < len(usual) < len(lines) - 2
    assert [restored_state.parse_usual(line) for line in usual] == [restored_state.parse(line) for line in usual]


def started(config, name):
    """Return the digest and all rows with which a node starts, or None if it refuses an unfinished directory."""
    try:
        with opened(config, name) as directory, database_of(directory, config) as database:
            return stopped.restored_digest(directory.path), list(database.scan(b"", b"\xff" * 4))
    except StorageError as error:
        claim("was interrupted; start with --restore again" in str(error), f"a start fails: {error}")
        return None


def check_power_cuts(config, monkeypatch, earlier):
    """Cut the power at each sync of a build of n1 and of its copy n2, and after the build.

    The directories are new, or they hold the backup `earlier`.
    """
    root, names, numbers = config.data_dir.parent, NAMES[:2], count()

    def from_image(name, image):
        copy = replace(config, data_dir=root / f"cut{next(numbers)}")
        write_image(image, copy.data_dir / name)
        return copy

    def whole(content):
        built = from_image("n1", ())
        restore(built, content, ["n1"])
        return started(built, "n1")

    if earlier:
        restore(config, earlier, names)
    with closing(Disk(root)) as disk, monkeypatch.context() as patch:
        patch.setattr(files, "sync", disk.sync)
        restore(config, names=names)
        finished = list(disk.images())
    before, after = whole(earlier) if earlier else ("", []), whole(backup())
    for name in names:
        for image in dict.fromkeys(below(each, "data", name) for each in finished):
            claim(started(from_image(name, image), name) == after, "a finished build is lost")
        images = dict.fromkeys(below(each, "data", name) for each in disk.cuts)
        for image in images:
            claim(started(from_image(name, image), name) in (before, None, after), "a part of a backup is served")
        for image in {seen_by_restore(each): each for each in images}.values():
            again = from_image(name, image)
            restore(again, names=[name])
            claim(started(again, name) == after, "a repeated restore leaves other rows")


def seen_by_restore(image):
    """Return what decides the course of a restore. Repeating it for every image would take several times as long."""
    entries = dict(image)
    return entries.get(data_dir.IDENTITY_FILE), entries.get(data_dir.RESTORED_FILE), bool(entries.get("rows"))


@pytest.mark.slow
@pytest.mark.parametrize("is_rebuild", [False, True], ids=["new", "over another backup"])
def test_a_power_cut_leaves_a_whole_backup_or_a_build_that_is_repeated(config, monkeypatch, is_rebuild):
    check_power_cuts(config, monkeypatch, backup("other") if is_rebuild else None)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("mutant", [mutants.directory_is_finished_before_its_rows, mutants.copies_are_not_synced])
def test_a_directory_that_is_finished_too_early_is_noticed(config, monkeypatch, mutant):
    mutant(monkeypatch)
    with pytest.raises(Broken):
        check_power_cuts(config, monkeypatch, None)


@pytest.mark.slow
def test_an_unused_directory_is_rebuilt_only_if_the_backup_or_the_placement_differs(config):
    restore(config)
    ids = [node_id(config)]
    with opened(config, "n1"):
        pass
    for changed, content in ((config, backup()), (config, backup("other")), (replace(config, partitions=2), backup())):
        restore(changed, content)
        ids.append(node_id(config))
    assert ids[0] == ids[1]
    assert len(set(ids)) == 3
    assert {key[:2] for key in rows(config, "n1")} == {b"\0\0", b"\0\1"}


def vote(config):
    """Store what a node stores with its first vote, just before its directory counts as bound."""
    key = row_codec.meta_key(generation.META)
    with opened(config, "n1") as directory, database_of(directory, config) as database:
        directory.mark_rows()
        database.write([(key, row_codec.encode_meta(key, bytes(8)))])
        database.flush()


def serve(config):
    with opened(config, "n1") as directory:
        directory.mark_bound()


@pytest.mark.parametrize("use", [serve, vote])
def test_a_restored_directory_that_was_in_use_does_not_read_the_file(config, use):
    restore(config, names=["n1"])
    use(config)
    before = node_id(config)
    restore_directories.restore(config, NAMES, "missing.gz")
    assert node_id(config) == before
    assert not (config.data_dir / "n2").exists()


@pytest.mark.parametrize("use", [serve, vote])
@pytest.mark.remedy("needs a new data directory")
def test_a_directory_with_other_data_is_refused(config, use):
    use(config)
    with pytest.raises(StorageError, match="needs a new data directory"):
        restore(config)
    assert not (config.data_dir / "n2").exists()
    config.data_dir.rename(config.data_dir.with_name("aside"))
    restore(config, names=["n1"])
    assert rows(config, "n1")


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    "mutant", [mutants.rebuilt_directory_keeps_its_node_id, mutants.directory_of_another_backup_is_kept]
)
def test_a_wrong_rebuild_is_noticed(config, monkeypatch, mutant):
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        test_an_unused_directory_is_rebuilt_only_if_the_backup_or_the_placement_differs(config)


@pytest.mark.patches
def test_a_build_over_a_vote_is_noticed(config, monkeypatch):
    mutants.a_vote_does_not_make_a_directory_used(monkeypatch)
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        test_a_directory_with_other_data_is_refused(config, vote)


def test_a_running_node_keeps_its_directory(config):
    with opened(config, "n2"), pytest.raises(StorageError, match="is in use by pid"):
        restore(config)
    assert data_dir.read_identity(config.data_dir / "n1") is None


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"stores": {**CONFIG.stores, "visits": StoreConfig("visits")}}, 'set type = "counter" in .stores.visits.'),
        ({"undeclared_stores": "refuse"}, "add .stores.undeclared. to the cluster file"),
    ],
)
def test_a_cluster_file_that_does_not_fit_is_refused_before_any_write(config, changes, message):
    with pytest.raises(InvalidRequest, match=message):
        restore(replace(config, **changes))
    assert not config.data_dir.exists()


def test_a_truncated_backup_is_refused_before_any_write(config):
    with pytest.raises(InvalidRequest, match="truncated"):
        restore(config, backup()[:-20])
    assert not config.data_dir.exists()


def test_a_backup_from_the_future_is_refused(config, monkeypatch):
    monkeypatch.setattr(restore_directories.time, "time", lambda: 1.0)
    with pytest.raises(InvalidRequest, match="ahead of this machine's clock"):
        restore(config)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b'"saved"', b'"%b"' % (b"x" * 2000), "raise value_bytes_max"),
        (b'"value":"saved"', b'"siblings":[{"value":1},{"value":2}]', "holds plain values"),
        (b'"value":"saved"', b'"value":saved', "line \\d+ of the backup: not a JSON object"),
        (b'"key":"bytes"', b'"key":""', "key must be 1 to"),
        (b'"value":5', b'"value":"five"', "an integer"),
        (b'"store":"undeclared"', b'"store":"unlisted"', "does not list its store"),
        (b'"store":"undeclared"', b'"store":"default"', "its summary is wrong"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.remedy("was interrupted")
def test_a_line_that_cannot_be_stored_leaves_the_directories_unfinished(config, old, new, message):
    with pytest.raises(InvalidRequest, match=message):
        restore(replace(config, limits=replace(config.limits, value_bytes_max=1024)), edited(old, new))
    with pytest.raises(StorageError, match="was interrupted"):
        opened(config, "n1")
    restore(config, names=["n1"])
    with opened(config, "n1") as directory:
        assert directory.identity.has_rows
