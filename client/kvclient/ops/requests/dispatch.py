"""Runs any `Call` to its end, with the module for its kind."""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine
from typing import Any

from kvclient.net.connections.replies import Reply
from kvclient.ops.requests import eventual_write, read, remedies, retry, strong_write
from kvclient.ops.requests.call import Call, EventualWrite, Read, StrongWrite


def run_call[T](call: Call[T], reply: Reply | None = None) -> Coroutine[Any, Any, T]:
    """Run a call and return its result. If the caller has already sent it, `reply` is the reply to that attempt."""
    return retry.run(call, _resume, reply)


def _resume(call: Call[Any], reply: Reply) -> Awaitable[Reply]:
    if isinstance(call, Read):
        reading = read.resume_call(call, reply)
        return remedies.of_default_read(reading) if call.plan.is_implied else reading
    if isinstance(call, EventualWrite):
        return eventual_write.resume(call, reply)
    assert isinstance(call, StrongWrite)
    return strong_write.resume(call, reply)
