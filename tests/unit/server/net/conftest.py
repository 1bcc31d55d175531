"""Run each test in this package on asyncio and uvloop, over real loopback sockets, with and without TLS."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import pytest
import uvloop
from unit.server.net import harness
from unit.server.net.harness import ListenerFixture, Plain, Tls, open_listener

from kvnode.util import files


def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Return the event loops on which pytest-asyncio runs every test."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture(scope="session")
def tls(tmp_path_factory: pytest.TempPathFactory) -> Tls:
    before = os.umask(files.UMASK)
    try:
        return Tls(tmp_path_factory.mktemp("tls"))
    finally:
        os.umask(before)


@pytest.fixture(autouse=True, params=["plain", "tls"])
def mode(request: Any, tls: Tls, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(harness, "mode", tls if request.param == "tls" else Plain())


@pytest.fixture
async def server() -> AsyncIterator[ListenerFixture]:
    async with open_listener() as one:
        yield one
