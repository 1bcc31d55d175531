"""Which exceptions that reach the event loop stop the node (decision 0007)."""

from __future__ import annotations

import asyncio
import errno
import socket
from unittest.mock import Mock

import pytest
import uvloop

from kvnode.server.monitoring import server
from kvnode.server.process import fatal, reloading


@pytest.fixture
def reasons(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The reasons for which the node would have stopped."""
    found: list[str] = []
    monkeypatch.setattr(fatal, "die", found.append)
    return found


async def call_on_loop(*call: object) -> None:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(fatal.ExceptionHandler())
    loop.call_soon(*call)
    await asyncio.sleep(0)


def test_a_failed_accept_does_not_stop_the_node(reasons: list[str], caplog: pytest.LogCaptureFixture) -> None:
    with socket.socket() as not_listening:
        uvloop.run(call_on_loop(not_listening.accept))
    assert not reasons
    assert "the node keeps running: OSError" in caplog.text


def test_a_bug_in_the_metrics_server_does_not_stop_the_node(
    reasons: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    uvloop.run(call_on_loop(server._Connection(None).data_received, b"GET"))
    assert not reasons
    assert "the node keeps running: AttributeError" in caplog.text


@pytest.mark.parametrize("error", [OSError(errno.EIO, "Input/output error"), AssertionError("broken")])
def test_an_exception_in_any_other_callback_stops_the_node(reasons: list[str], error: Exception) -> None:
    uvloop.run(call_on_loop(Mock(side_effect=error)))
    assert reasons == [f"an exception reached the event loop: {error}"]


def test_an_unexpected_error_in_new_certificates_keeps_the_previous_ones(caplog: pytest.LogCaptureFixture) -> None:
    node = Mock()
    reloading.reload_files(node, Mock(renew=Mock(side_effect=ValueError("unsupported extension"))))
    assert "keeping the previous settings: unsupported extension" in caplog.text
    node.dialer.renew.assert_not_called()
