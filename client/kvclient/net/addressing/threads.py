"""Threads and waits that also work under gevent's monkey patching.

Patching turns threads into greenlets. The client's event loop must still run on an operating system thread: asyncio
tracks the running loop per thread, so every greenlet would appear to be inside it, and locks must be renewed while a
greenlet computes. A caller, on the other hand, must wait through gevent's hub, so that other greenlets keep running.

Patching may happen at any time, for example in a server's worker after the fork, so nothing here is decided at import.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import Any


def native(module: str, name: str) -> Any:
    """Return an attribute of a standard module as it was before any patching."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module, name) if monkey else getattr(importlib.import_module(module), name)


def is_cooperative() -> bool:
    """Return whether gevent has patched this process, so that a wait must yield to other greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and (monkey.is_module_patched("socket") or monkey.is_module_patched("threading"))


def wait_readable_cooperatively(descriptor: int, timeout_s: float) -> None:
    """Let other greenlets run until the socket is readable, or for at most `timeout_s`."""
    try:
        importlib.import_module("gevent.socket").wait_read(descriptor, timeout_s, _WaitTimeoutError())
    except _WaitTimeoutError:
        return


class _WaitTimeoutError(Exception):
    """Marks the timeout of a gevent wait in this module, so that it is not confused with the application's timeouts."""


class Signal:
    """A one-time event. Only the thread or greenlet that created it may wait for it. Any thread may set it, once."""

    def __init__(self, new_lock: Callable[[], Any]) -> None:
        """Create an unset signal. `new_lock` must be the original `_thread.allocate_lock`, not gevent's replacement."""
        self.is_set = False
        self._hub: Any = None
        if is_cooperative():
            self._hub = importlib.import_module("gevent").get_hub()
            self._event = importlib.import_module("gevent.event").Event()
        else:
            self._lock = new_lock()
            self._lock.acquire()

    def set(self) -> None:
        """Set the signal, and wake the thread or greenlet that waits for it."""
        self.is_set = True
        if self._hub is None:
            self._lock.release()
        elif (loop := self._hub.loop) is not None:  # otherwise the creator's thread has ended
            loop.run_callback_threadsafe(self._event.set)

    def wait(self, timeout_s: float) -> bool:
        """Wait for at most `timeout_s`, and return whether the signal is set."""
        if not self.is_set:
            if self._hub is None:
                self._lock.acquire(timeout=timeout_s)
            else:
                self._event.wait(timeout_s)
        return self.is_set
