"""Starts and salvages of the data directories that the fixtures `killed` and `stopped` provide."""

from __future__ import annotations

from pathlib import Path

import pytest
from unit.server.storage.builders import key_state

from kvnode.server.stopped import read_stopped
from kvnode.server.storage.database import Damage
from kvnode.server.storage.errors import StorageError
from scripts.harness.stored_rows import start, stop

ROWS = 20


async def rows_after_start(directory: Path) -> int:
    opened, engine = start(directory.parent)
    count = len(list(engine.scan(b"", b"\xff")))
    await stop(opened, engine)
    return count


def contents(directory: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


def assert_refused(directory: Path, match: str) -> None:
    before = contents(directory)
    with pytest.raises(StorageError, match=match):
        start(directory.parent)
    assert contents(directory) == before


def salvaged(directory: Path) -> tuple[int, Damage]:
    with read_stopped(directory) as rows:
        return len(list(rows.scan())), rows.damage


def read(directory: Path) -> tuple[int, Damage]:
    with read_stopped(directory) as rows:
        found = list(rows.scan())
        assert all(state.promised == key_state(int(name[-6:]) + 1).promised for name, state in found)
        return len(found), rows.damage


def overwrite(file: Path, at: int, count: int = 1) -> None:
    data = bytearray(file.read_bytes())
    data[at : at + count] = bytes(count) if count > 1 else bytes([data[at] ^ 255])
    file.write_bytes(data)
