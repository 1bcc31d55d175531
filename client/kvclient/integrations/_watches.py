"""Lets a blocking caller watch many keys with a timeout, which the watches of `kvclient.sync` cannot do.

The watches run on an async client, whose event loop has a thread of its own in each process that waits.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Final

import kvclient
from kvclient.integrations._common import CLIENTS_MAX, is_outage
from kvclient.item import Item
from kvclient.net.addressing import threads
from kvclient.shutdown.process_exit import parked_at_exit

WATCHES_MAX: Final = 256
"""Maximum number of keys that one caller watches at once. Further keys are queued until a watch is stopped."""
RETRY_PAUSE_S: Final = 1.0

_loops: Final[dict[int, asyncio.AbstractEventLoop]] = {}
"""The event loop that runs the watches, by process id.

A forked child keeps its parent's entry, so that garbage collection never closes the parent's sockets.
"""


class Watches:
    """The watches of one caller. Close them after use."""

    def __init__(self, url: str, keys: Iterable[str], retries_max: int | None) -> None:
        """Start watching `keys` in the store at `url`.

        A watch fails after `retries_max` retries in one outage. None means no limit.
        """
        self._kv = _client(url)
        self._retries_max = retries_max
        self._queued = deque(keys)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._latest: dict[str, Item | Exception] = {}
        self._waiting: list[threads.Signal] = []
        self._loop = _loops.get(os.getpid()) or _start_loop()
        self._loop.call_soon_threadsafe(self._start_queued)

    def changes(self, timeout_s: float) -> dict[str, Item]:
        """Wait up to `timeout_s` for changes to the watched keys, and return the latest item of each changed key.

        A key that already exists when its watch starts counts as changed.
        """
        self._waiting.append(signal := _new_signal())
        if not self._latest:
            signal.wait(timeout_s)
        self._waiting.clear()
        items = {}
        for key in list(self._latest):
            if isinstance(latest := self._latest.pop(key), Exception):
                raise latest
            items[key] = latest
        return items

    def stop(self, key: str) -> None:
        """Stop watching `key`. It must be a key that the method `changes` has returned."""
        self._loop.call_soon_threadsafe(self._stop, key)

    def close(self) -> None:
        """Stop watching all keys."""
        if self._loop is _loops.get(os.getpid()):
            self._loop.call_soon_threadsafe(self._close)

    def _start_queued(self) -> None:
        while self._queued and len(self._tasks) < WATCHES_MAX:
            key = self._queued.popleft()
            self._tasks[key] = self._loop.create_task(self._watch(key))

    def _stop(self, key: str) -> None:
        self._tasks.pop(key).cancel()
        self._start_queued()

    def _close(self) -> None:
        self._queued.clear()
        for key in list(self._tasks):
            self._stop(key)

    async def _watch(self, key: str) -> None:
        retries = 0
        last = None
        while True:
            try:
                async for item in self._kv.watch(key):
                    retries = 0
                    if item is not None and item != last:
                        self._deliver(key, last := item)
            except Exception as error:
                if not is_outage(error) or retries == self._retries_max:
                    self._deliver(key, error)
                    return
            retries += 1
            await asyncio.sleep(RETRY_PAUSE_S)

    def _deliver(self, key: str, latest: Item | Exception) -> None:
        self._latest[key] = latest
        with suppress(IndexError):
            self._waiting.pop().set()


@lru_cache(maxsize=CLIENTS_MAX)
def _client(url: str) -> kvclient.Kv:
    return kvclient.connect(url, lazy=True)


def _new_signal() -> threads.Signal:
    return threads.Signal(threads.native("_thread", "allocate_lock"))


def _start_loop() -> asyncio.AbstractEventLoop:
    """Start this process's event loop on an operating system thread. Concurrent callers all get the same loop."""
    started = _new_signal()
    errors = list[OSError]()

    def serve() -> None:
        try:
            loop = asyncio.new_event_loop()  # here, because gevent ties a loop's sockets to their first thread
            is_first = _loops.setdefault(os.getpid(), loop) is loop
        except OSError as error:
            errors.append(error)
            return
        finally:
            started.set()
        with parked_at_exit(loop):  # the program may have made uvloop the default
            if is_first:
                loop.run_forever()
            loop.close()

    threads.native("_thread", "start_new_thread")(serve, ())
    while not started.wait(RETRY_PAUSE_S):
        pass
    if errors:
        raise errors[0]
    return _loops[os.getpid()]
