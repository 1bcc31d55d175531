"""Copies the directory of an open database, as a crash would leave it."""

from __future__ import annotations

import shutil
import time
from contextlib import suppress
from pathlib import Path

ATTEMPTS = 100


def copy_live(source: Path, target: Path) -> Path:
    """Copy `source` to `target`, and return `target`.

    RocksDB creates and deletes files on background threads, so the copy is repeated until nothing changed meanwhile.
    """
    for _ in range(ATTEMPTS):
        with suppress(shutil.Error, FileNotFoundError):
            before = _sizes(source)
            shutil.copytree(source, target)
            if _sizes(target) == before == _sizes(source):
                return target
        shutil.rmtree(target, ignore_errors=True)
        time.sleep(0.05)
    raise AssertionError(f"{source} changed during each of {ATTEMPTS} copies")


def _sizes(folder: Path) -> dict[Path, int]:
    return {path.relative_to(folder): path.stat().st_size for path in folder.rglob("*") if path.is_file()}
