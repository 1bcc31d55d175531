"""Fixtures that run a test against each storage engine."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.crash_copies import copy_live
from support.skips import ENGINES
from unit.server.storage.builders import LIMITS, key, key_state, written
from unit.server.storage.directories import ROWS

from kvnode.server.storage import backends
from kvnode.server.storage.database import Backend, LastRun
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.engine import Engine
from kvnode.server.storage.log.files import WITNESS
from kvnode.server.storage.memory import MemoryEngine
from scripts.harness.stored_rows import NODE, start, stop


@pytest.fixture(scope="module", params=ENGINES)
def engine_name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def backend(engine_name: str) -> Backend:
    return backends.load(engine_name)


@pytest.fixture(params=["memory", *ENGINES])
async def engine(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Engine]:
    loop = asyncio.get_running_loop()
    opened: Engine
    if request.param == "memory":
        opened = MemoryEngine(loop.call_soon, pytest.fail)
    else:
        opened = DiskEngine.open(tmp_path / "rows", LIMITS, pytest.fail, loop, backend=backends.load(request.param))
    yield opened
    await opened.close()


@pytest.fixture(scope="module")
def killed_rows(backend: Backend, tmp_path_factory: pytest.TempPathFactory) -> SimpleNamespace:
    """A database after a crash, with 800 rows in 100 synced records of its log, and no proof of the last sync."""
    root = tmp_path_factory.mktemp("killed")

    async def write() -> None:
        engine = DiskEngine.open(root / "live", LIMITS, pytest.fail, asyncio.get_running_loop(), backend=backend)
        for number in range(800):
            engine.put(key(number), key_state(number, 161), sync=True, callback=None)
            if number % 8 == 7:
                await written(engine)
        copy_live(root / "live", root / "rows")
        (root / "rows" / WITNESS).write_bytes(b"")
        await engine.close()

    asyncio.run(write())
    return SimpleNamespace(folder=root / "rows")


@pytest.fixture
def copy(killed_rows: SimpleNamespace, tmp_path: Path) -> Path:
    return Path(shutil.copytree(killed_rows.folder, tmp_path / "rows"))


@pytest.fixture
async def reopened(backend: Backend) -> AsyncIterator[Callable[..., DiskEngine]]:
    engines = []

    def reopen(folder: Path, **last_run: Any) -> DiskEngine:
        recovery = backend.check(folder, LIMITS, LastRun(**last_run))
        loop = asyncio.get_running_loop()
        engines.append(DiskEngine.open(folder, LIMITS, pytest.fail, loop, backend=backend, recovery=recovery))
        return engines[-1]

    yield reopen
    for engine in engines:
        await engine.close()


@pytest.fixture(scope="module")
def samples(engine_name: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A killed and a stopped directory. Half of the rows were written before a checkpoint."""
    root = tmp_path_factory.mktemp("samples")

    async def write() -> None:
        directory, engine = start(root / "stopped", engine=engine_name)
        for number in range(ROWS):
            engine.put(key(number), key_state(number + 1), sync=True, callback=None)
            await written(engine)
            if number == ROWS // 2:
                engine.checkpoint((done := asyncio.Event()).set)
                await done.wait()
        engine._rows.log.write_witness()
        copy_live(root / "stopped", root / "killed")
        await stop(directory, engine)

    asyncio.run(write())
    return root


@pytest.fixture
def killed(samples: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(samples / "killed", tmp_path / "killed")) / NODE


@pytest.fixture
def stopped(samples: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(samples / "stopped", tmp_path / "stopped")) / NODE
