"""A gateway starts only with a uvicorn that enforces its limits."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from typing import Any

import pytest
import uvicorn
from support.real_clusters import ROOT
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from kvclient import ConfigError
from kvnode.dapr import gateway
from kvnode.dapr.http.uvicorn_check import TESTED_VERSION, verify
from kvnode.dapr.settings import GatewaySettings


async def test_the_installed_uvicorn_passes_without_a_trace(caplog: pytest.LogCaptureFixture) -> None:
    tasks = asyncio.all_tasks()
    await verify()
    assert asyncio.all_tasks() == tasks
    assert caplog.text == ""


def test_the_remedy_names_the_locked_version() -> None:
    assert f"\nuvicorn=={TESTED_VERSION} " in (ROOT / "requirements.lock").read_text(), "edit uvicorn_check.py"


@pytest.mark.parametrize(
    ("owner", "name"), [(HttpToolsProtocol, "_unset_keepalive_if_required"), (uvicorn.Server, "capture_signals")]
)
async def test_a_missing_method_is_refused(owner: type, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(owner, name)
    with pytest.raises(ConfigError, match=f"uvicorn=={TESTED_VERSION}"):
        await verify()


async def test_a_limit_that_silently_has_no_effect_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    original = HttpToolsProtocol.connection_made

    def hide_the_queue(self: HttpToolsProtocol, transport: Any) -> None:
        original(self, transport)
        self.pipeline = deque(maxlen=1)

    monkeypatch.setattr(HttpToolsProtocol, "connection_made", hide_the_queue)
    with pytest.raises(ConfigError, match="mishandles a long pipeline"):
        await verify()


async def test_a_gateway_does_not_start_if_the_protocol_has_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, HttpToolsProtocol.__module__, None)
    monkeypatch.delitem(sys.modules, "kvnode.dapr.http.connection_limits", raising=False)
    stopped = asyncio.Event()
    stopped.set()
    with pytest.raises(ConfigError, match=r"httptools_impl.*upgrade kvnode"):
        await gateway.serve(GatewaySettings(seeds=(), cluster="", stores={}, http_port=0, grpc_port=0), stopped, print)
