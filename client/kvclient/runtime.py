"""The client's only source of randomness and of time outside the event loop.

Call these functions through the module (`runtime.now_s()`), so that the simulator and tests can replace them.
"""

from __future__ import annotations

import logging
import os
import random
import sys
import time
import weakref
from collections.abc import Callable
from functools import cache
from importlib.util import module_from_spec
from types import BuiltinFunctionType
from typing import NamedTuple

monotonic_s: Callable[[], float] = module_from_spec(time.__spec__).monotonic
"""The monotonic clock that a sync client's event loop and its calling threads share.

It comes from a private instance of the module `time`, because freezegun replaces `time.monotonic` and every global
that refers to it, possibly before this import. The nodes' time runs on, so deadlines and leases need the real clock.
The simulator never runs a sync client, so it need not replace this clock.
"""
_JITTER = random.SystemRandom()
"""The random number generator for jitter.

Using it does not affect the program's global generator, and forked processes never get the same numbers.
"""


def now_s() -> float:
    """Return a monotonic time in seconds, which keeps advancing during system suspend if the platform allows.

    Leases need this clock (R81), because the event loop's clock stops while the machine is suspended.
    """
    if sys.platform == "darwin":  # mach_continuous_time; `time.monotonic` is mach_absolute_time, which stops in sleep
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else monotonic_s()


def unix_s() -> float:
    """Return the seconds since 1970, by the program's clock, which its tests may have set."""
    return time.time()


def slept_s() -> float:
    """Return the seconds that the machine has spent in suspend since it booted."""
    return now_s() - monotonic_s()


def is_time_patched() -> bool:
    """Return whether a library such as freezegun has replaced `time.monotonic`."""
    return type(time.monotonic) is not BuiltinFunctionType


def warn_if_frozen(loop_time: Callable[[], float]) -> None:
    """Log a warning, once in a process, if an event loop's clock is frozen, as under freezegun."""
    if abs(time.monotonic() - monotonic_s()) > 1 and loop_time() == time.monotonic():
        _warn_once()


@cache
def _warn_once() -> None:
    logging.getLogger(__name__).warning(
        "the event loop's clock is frozen, so calls cannot time out, retries hang, and locks are not renewed:"
        " pass real_asyncio=True to freeze_time"
    )


def sleep(seconds: float) -> None:
    """Block the calling thread, which must not run an event loop."""
    time.sleep(seconds)


def when_collected(target: object, callback: Callable[[object], None]) -> object:
    """Run `callback`, on any thread, when `target` is garbage collected. The caller must keep the result until then."""
    return weakref.ref(target, callback)


def fraction() -> float:
    """Return a random number in [0, 1), used as jitter so that clients do not act at the same moment."""
    return _JITTER.random()


def random_bytes(count: int) -> bytes:
    """Return `count` bytes from the operating system's random source."""
    return os.urandom(count)


class Process(NamedTuple):
    """A process's id, and a random id that differs between containers with the same process id."""

    pid: int
    instance: str


_processes: dict[int, Process] = {}
"""This process and those from which it was forked, by process id."""


def process() -> Process | None:
    """Return the ids that this process sends in its handshakes, or None to send neither them nor its name."""
    pid = os.getpid()
    return _processes.get(pid) or _processes.setdefault(pid, Process(pid, os.urandom(8).hex()))


def new_client_id() -> str:
    """Return the id that a new client sends in its handshakes, or "" to send none."""
    return os.urandom(8).hex()
