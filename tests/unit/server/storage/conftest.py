"""A fixture that runs a test against both storage engines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from unit.server.storage.builders import LIMITS

from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.engine import Engine
from kvnode.server.storage.memory import MemoryEngine


@pytest.fixture(params=["memory", "rocks"])
async def engine(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Engine]:
    loop = asyncio.get_running_loop()
    opened: Engine
    if request.param == "memory":
        opened = MemoryEngine(loop.call_soon, pytest.fail)
    else:
        opened = DiskEngine.open(tmp_path / "rows", LIMITS, pytest.fail, loop)
    yield opened
    await opened.close()
