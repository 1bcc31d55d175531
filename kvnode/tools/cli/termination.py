"""Make SIGTERM end every command, after the same cleanup as Ctrl-C.

The default action would leave temporary files behind. In a container it would do nothing, because the kernel drops a
signal for which process 1 has no handler. Commands that drain, such as `kvnode node`, install their own handler later.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

CLEANUP_S = 5
"""How long a command may clean up after SIGTERM. It may be blocked, for example on a pipe without a reader."""
ECHO_S = 0.1
"""A second SIGTERM within this time is ignored, because `timeout` signals both the process and its group."""


def interrupt(number: int, frame: FrameType | None) -> None:
    """Handle a signal by calling the current SIGINT handler, which under asyncio cancels the main task."""
    handler = signal.getsignal(signal.SIGINT)
    (handler if callable(handler) else signal.default_int_handler)(number, frame)


@contextmanager
def on_sigterm() -> Iterator[None]:
    """Interrupt the block on SIGTERM, and then end the process as that signal does. A second one ends it now."""
    terminated_s: float | None = None

    def terminate(number: int, frame: FrameType | None) -> None:
        nonlocal terminated_s
        if terminated_s is None:
            terminated_s = time.monotonic()
            signal.signal(signal.SIGALRM, lambda *_: _die())
            signal.alarm(CLEANUP_S)
            interrupt(number, frame)
        elif time.monotonic() > terminated_s + ECHO_S:
            _die()

    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:  # the parent may have chosen to ignore it
        signal.signal(signal.SIGTERM, terminate)
    try:
        yield
    finally:
        if terminated_s is not None:
            _die()
        if signal.getsignal(signal.SIGTERM) is terminate:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _die() -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)  # systemd counts this as a clean stop, unlike an exit code
    os._exit(128 + signal.SIGTERM)  # process 1 survives the signal
