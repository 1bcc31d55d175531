"""A node reads its cluster file once a second (R122)."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode.config import CachedFile, local


def test_a_file_is_parsed_again_only_after_it_has_changed(tmp_path):
    path = tmp_path / "cluster.toml"
    path.write_text(local(3).to_toml())
    file = CachedFile(path)
    assert file.load() is file.load()
    path.write_text(local(2).to_toml())
    assert len(file.load().nodes) == 2
    path.unlink()
    with pytest.raises(ConfigError, match=r"cluster\.toml: no such file"):
        file.load()


@pytest.mark.patches
def test_a_mounted_file_that_was_replaced_outside_is_not_reloaded(tmp_path, monkeypatch):
    path, mounts = tmp_path.resolve() / "a b.toml", tmp_path / "mountinfo"
    path.write_text(local(3).to_toml())
    without_links = os.stat_result((path.stat().st_mode, *[0] * 9))
    monkeypatch.setattr(Path, "stat", lambda at, **how: without_links if at == path else os.stat(at, **how))
    monkeypatch.setattr("kvnode.util.system._MOUNTS", mounts)
    line = rf"7 1 8:1 /kv/cluster.toml%s {path.parent}/a\040b.toml ro - ext4 /dev/sda1 rw"
    mounts.write_text(line % "")
    file = CachedFile(path)
    assert file.load() is file.load()
    mounts.write_text(line % "//deleted")
    with pytest.raises(ConfigError, match="mount its directory"):
        file.load()


def test_a_pipe_is_read_only_once():
    reader, writer = os.pipe()
    with open(writer, "w") as pipe:
        pipe.write(local(1).to_toml())
    with open(reader):
        file = CachedFile(Path(f"/dev/fd/{reader}"))
        assert file.load() is file.load()
