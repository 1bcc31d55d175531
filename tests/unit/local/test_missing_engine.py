"""`kvnode up` refuses a cluster for lack of RocksDB only if none of its nodes can start (R249)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.config import local
from kvnode.local import missing_engine
from kvnode.local.statefile import LocalError
from kvnode.server.storage import backends


def test_a_cluster_is_refused_only_if_every_node_needs_rocksdb(tmp_path, monkeypatch):
    config, on_rocksdb = replace(local(3), data_dir=tmp_path), set()
    monkeypatch.setattr(backends, "is_rocksdict_installed", lambda: False)
    monkeypatch.setattr(missing_engine, "_has_rocksdb", lambda node: node.name in on_rocksdb)
    for node in config.nodes:
        missing_engine.check(config, None)
        on_rocksdb.add(node.id)
    with pytest.raises(LocalError, match="uses RocksDB"):
        missing_engine.check(config, None)
