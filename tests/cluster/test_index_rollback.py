"""Release 0.5 uses a directory that has a name index, and the next upgrade builds the index again (R199)."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys

import pytest
from unit.server.storage.test_name_index import built, by_name, fill, opened, scanned

pytestmark = pytest.mark.slow

ROLLED_BACK = """
import asyncio, os, pathlib, sys
from kvnode.config import Limits
from kvnode.server.storage.rocksdb import RocksEngine

async def main():
    engine = RocksEngine.open(pathlib.Path("rows"), Limits(disk_reserve_bytes=0), sys.exit, asyncio.get_running_loop())
    assert not hasattr(engine, "keys_by_name")
    for key, state in list(engine.scan(b"", b"\\xff\\xff"))[::2]:
        engine.remove(key, sync=True, callback=None)
        engine.put(key + b"new", state, sync=True, callback=None)
    engine.checkpoint((stored := asyncio.Event()).set)
    await stored.wait()
    os._exit(0)

asyncio.run(main())
"""


@pytest.mark.parametrize("ending", ["stopped", "crashed"])
async def test_the_index_is_built_again_after_a_rollback(tmp_path, install_release, ending):
    (tmp_path / "stopped").mkdir()
    await fill(tmp_path / "stopped/rows")
    async with opened(tmp_path / "stopped/rows"):
        shutil.copytree(tmp_path / "stopped", tmp_path / "crashed")
    released = os.environ | {"PYTHONPATH": str(install_release("0.5.0"))}
    line = [sys.executable, "-c", ROLLED_BACK]
    await asyncio.to_thread(subprocess.run, line, env=released, cwd=tmp_path / ending, check=True)
    async with opened(tmp_path / ending / "rows") as engine:
        assert await built(engine) == scanned(engine)
        assert sum(row_key.endswith(b"new") for row_key in by_name(engine)) == 300
