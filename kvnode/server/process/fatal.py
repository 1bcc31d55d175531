"""Stop the node after an error that may have damaged its replica's state (R45-R47, decision 0007)."""

from __future__ import annotations

import asyncio
import logging
import os
from math import inf
from traceback import walk_tb
from typing import Any, Final, NoReturn

from kvnode.server.monitoring import server as metrics_server
from kvnode.server.process.mark_log import log_new_marks
from kvnode.util import logs

_LOG_PERIOD_S: Final = 10.0
_LOOP_PACKAGES: Final = ("asyncio", "socket", "uvloop")

_log = logging.getLogger("kvnode")


def die(reason: str) -> NoReturn:
    """Log `reason` if the log can be written, and exit without flushing data or marking the directory clean."""
    try:
        log_new_marks()  # the last branches may explain the error
        _log.critical("fatal error, stopping this node: %s", reason)
        logs.flush()
    finally:
        os._exit(1)


class ExceptionHandler:
    """The event loop's exception handler. It stops the node, unless only one connection has failed."""

    def __init__(self) -> None:
        self._logged_s = -inf

    def __call__(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an exception that no callback or task has caught."""
        error = context.get("exception")
        if error is None or not _is_connection_failure(error):
            _log.critical("%s", context.get("message"), exc_info=error)
            die(f"an exception reached the event loop: {error or context.get('message')}")
        if loop.time() - self._logged_s >= _LOG_PERIOD_S:
            self._logged_s = loop.time()
            _log.error("a connection failed, and the node keeps running: %r", error, exc_info=error)


def _is_connection_failure(error: BaseException) -> bool:
    """Return whether `error` comes from the loop's own socket calls, such as `accept`, or from the metrics server.

    Neither has interrupted code that changes the node's state.
    """
    for frame, _ in walk_tb(error.__traceback__):
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in _LOOP_PACKAGES:
            return module == metrics_server.__name__
    return isinstance(error, OSError)
