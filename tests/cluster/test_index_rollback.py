"""An earlier release writes to a directory, and the name index is right after the next upgrade (R199, R252)."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys

import pytest
from unit.server.storage.builders import key
from unit.server.storage.test_headers import checked_headers, checkpointed, value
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


OVERWRITES = """
import asyncio, os, pathlib, sys
from kvnode import __version__
from kvnode.config import Limits
release, ending = sys.argv[1:]
assert __version__ == release
try:
    from kvnode.server.storage.rocksdb import RocksEngine as DiskEngine
except ImportError:
    from kvnode.server.storage.disk import DiskEngine

async def main():
    engine = DiskEngine.open(pathlib.Path("rows"), Limits(disk_reserve_bytes=0), sys.exit, asyncio.get_running_loop())
    for key, state in list(engine.scan(b"", b"\\xff\\xff"))[::2]:
        engine.put(key, state._replace(overlay=state.overlay.replace(b"\\1", b"\\2")), sync=True, callback=None)
    done = asyncio.Event()
    engine.checkpoint(done.set) if ending == "checkpointed" else engine.put_meta("x", b"", sync=True, callback=done.set)
    await done.wait()
    if ending == "stopped":
        await engine.close()
    os._exit(0)

asyncio.run(main())
"""


@pytest.mark.parametrize("ending", ["stopped", "checkpointed", "logged"])
@pytest.mark.parametrize("release", ["0.5.0", "0.10.0"])
async def test_no_header_is_outdated_after_a_rollback(tmp_path, install_release, release, ending):
    async with opened(tmp_path / "rows") as engine:
        for number in range(40):
            engine.put(key(number, number % 7), value(1), sync=False, callback=None)
        await checkpointed(engine)
        assert len(checked_headers(engine)) == 40
    released = os.environ | {"PYTHONPATH": str(install_release(release))}
    line = [sys.executable, "-c", OVERWRITES, release, ending]
    await asyncio.to_thread(subprocess.run, line, env=released, cwd=tmp_path, check=True)
    async with opened(tmp_path / "rows") as engine:
        assert [engine.load(each) for each in await built(engine)].count(value(2)) == 20
        assert len(checked_headers(engine)) >= 20
