"""Creates the event loop of the background thread."""

from __future__ import annotations

import asyncio
import sys

from kvclient import runtime
from kvclient.errors import ConfigError


def check_threads() -> None:
    """Raise ConfigError if eventlet has patched threads or select, because the event loop needs a real thread."""
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and any(map(eventlet.is_monkey_patched, ("thread", "select"))):
        raise ConfigError(
            "kvclient.sync needs real threads, but eventlet has patched them: patch with thread=False and "
            "select=False (calls then block the other greenlets), or use gevent"
        )


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop on the clock `runtime.monotonic_s`. It uses uvloop if that is installed."""
    loop: asyncio.AbstractEventLoop
    try:
        import uvloop  # faster, but optional
    except ImportError, RuntimeError:  # it registers an exit hook, which fails once the main thread has returned
        loop = asyncio.new_event_loop()
    else:
        loop = uvloop.new_event_loop()
    # uvloop's own clock does not advance while the loop waits, and asyncio's while the program has frozen its time.
    loop.time = runtime.monotonic_s  # type: ignore[method-assign]
    return loop
