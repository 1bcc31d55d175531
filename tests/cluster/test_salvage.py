"""Salvage reads the data directories that earlier releases left behind (R91)."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest
from cluster.test_old_data import NODES, OldData, old  # noqa: F401

from kvclient.content import encode
from kvclient.item import item_content
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.salvage import salvage


@pytest.mark.slow
def test_killed_and_stopped_nodes_of_an_earlier_release_are_salvaged(old: OldData, tmp_path: Path) -> None:  # noqa: F811
    directories = sorted(found.parent for found in old.directory.glob("**/rows"))
    assert len(directories) == NODES
    result = salvage(directories, tmp_path / "out.gz")
    assert (any(result.damage.values()), result.outdated, result.doubts) == (False, [], [])
    lines = filter(None, map(jsonl.parse, gzip.decompress((tmp_path / "out.gz").read_bytes()).splitlines()))
    found = {(line.store, line.key): encode(line.value) for line in lines}
    expected = {name: None if item is None else item_content(item.apart()[-1]) for name, item in old.items.items()}
    assert {name: found.get(name) for name in expected} == expected
