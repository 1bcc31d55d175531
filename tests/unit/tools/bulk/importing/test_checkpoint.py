"""Saving, locking and matching the checkpoint of an import."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode.tools.bulk.importing import checkpoint
from kvnode.tools.bulk.importing.checkpoint import STEP, Checkpoint, Source

SOURCE = Source("digest", 10, "default", "strong", {"n1": 1, "n2": 2})


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "file.kvnode-import"


def loaded(path: Path) -> Checkpoint:
    found = checkpoint.load(path)
    assert found is not None
    return found


def test_a_checkpoint_is_saved_every_step_and_at_the_end(path: Path) -> None:
    progress = Checkpoint(path, SOURCE)
    progress.advance(STEP - 1)
    assert not path.exists()
    progress.advance(STEP)
    progress.advance(STEP + 1)
    progress.close()
    assert loaded(path).done == STEP
    progress.end(is_complete=False)
    progress.close()
    again = loaded(path)
    assert (again.done, again.source) == (STEP + 1, SOURCE)
    again.end(is_complete=True)
    assert not path.exists(), "a complete import leaves no checkpoint"


@pytest.mark.parametrize("nodes", [2, 100])
def test_the_file_is_complete_after_every_save_and_only_a_small_one_is_overwritten(path: Path, nodes: int) -> None:
    progress = Checkpoint(path, Source("digest", 10, "default", "strong", {f"n{at}": at for at in range(nodes)}))
    replaced = []
    for done in (100, 999, 1000, 1064):
        before = path.stat().st_ino if path.exists() else None
        progress.done = done
        progress.save()
        assert json.loads(path.read_text())["done"] == done
        replaced.append(path.stat().st_ino != before)
    progress.close()
    assert replaced == ([True, False, True, False] if nodes == 2 else [True] * 4)


def test_a_file_that_was_deleted_during_the_import_is_created_again(path: Path) -> None:
    progress = Checkpoint(path, SOURCE)
    progress.save()
    path.unlink()
    progress.end(is_complete=False)
    progress.close()
    assert json.loads(path.read_text())["done"] == 0


def test_two_imports_never_share_a_checkpoint(path: Path) -> None:
    progress = Checkpoint(path, SOURCE)
    progress.save()
    with pytest.raises(ConfigError, match="another import"):
        checkpoint.load(path)
    progress.save()
    with pytest.raises(ConfigError, match="another import"):
        checkpoint.load(path)
    progress.close()
    again = loaded(path)
    with pytest.raises(ConfigError, match="another import"):
        checkpoint.load(path)
    again.close()
    assert [found.name for found in path.parent.iterdir()] == [path.name]


def test_a_checkpoint_without_a_path_writes_no_file(tmp_path: Path) -> None:
    progress = Checkpoint(None, SOURCE)
    progress.save()
    progress.save()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "other",
    [
        Source("other", 10, "default", "strong", SOURCE.nodes),
        Source("digest", 11, "default", "strong", SOURCE.nodes),
        Source("digest", 10, "other", "strong", SOURCE.nodes),
        Source("digest", 10, "default", "eventual", SOURCE.nodes),
        Source("digest", 10, "default", "strong", {"n1": 1, "n2": 7}),
        Source("digest", 10, "default", "strong", {"n3": 3}),
        Source("digest", 10, "default", "strong", {}),
    ],
)
def test_a_different_file_store_or_cluster_is_a_different_import(other: Source) -> None:
    assert not SOURCE.is_same(other)


def test_a_cluster_is_recognised_by_its_reachable_nodes() -> None:
    assert SOURCE.is_same(Source("digest", 10, "default", "strong", {"n2": 2, "n3": 3}))


@pytest.mark.parametrize("text", ["", "{", "[]", "{}", '{"format": 9}', "null"])
def test_a_file_that_is_not_a_checkpoint_is_rejected_and_left_unchanged(path: Path, text: str) -> None:
    path.write_text(text)
    with pytest.raises(ConfigError, match=r"file\.kvnode-import"):
        checkpoint.load(path)
    assert path.read_text() == text


@pytest.mark.parametrize("name", ["done", "bad", "source"])
def test_a_checkpoint_with_a_missing_or_corrupt_field_is_rejected(path: Path, name: str) -> None:
    progress = Checkpoint(path, SOURCE)
    progress.save()
    stats = json.loads(path.read_text())
    for damaged in ({key: value for key, value in stats.items() if key != name}, {**stats, name: "damaged"}):
        path.write_text(json.dumps(damaged))
        with pytest.raises(ConfigError, match="progress"):
            checkpoint.load(path)


def test_an_unwritable_checkpoint_path_is_rejected(tmp_path: Path) -> None:
    progress = Checkpoint(tmp_path / "missing" / "file", SOURCE)
    with pytest.raises(ConfigError, match="--progress"):
        progress.save()
