"""Run each test in this package on asyncio and uvloop, over real loopback sockets, with and without TLS."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import pytest
import uvloop
from unit.net import harness as houses
from unit.net.harness import House, Plain, Sealed, opened

from kvnode.util import files


def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Return the event loops on which pytest-asyncio runs every test."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture(scope="session")
def sealed(tmp_path_factory: pytest.TempPathFactory) -> Sealed:
    before = os.umask(files.UMASK)
    try:
        return Sealed(tmp_path_factory.mktemp("sealed"))
    finally:
        os.umask(before)


@pytest.fixture(autouse=True, params=["plain", "tls"])
def way(request: Any, sealed: Sealed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(houses, "way", sealed if request.param == "tls" else Plain())


@pytest.fixture
async def house() -> AsyncIterator[House]:
    async with opened() as one:
        yield one
