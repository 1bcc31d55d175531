"""A storage backend for `limits`, the library behind Flask-Limiter and SlowAPI; see docs/how-to/use-django.md.

Importing this module registers the schemes `kvnode://` and `async+kvnode://`.

- A fixed window is a counter that expires with the window.
- A sliding window counter divides Unix time into windows, each with its own counter. A hit is an atomic increment with
  a maximum, so concurrent hits never conflict. The maximum is the limit minus the previous window's share.
- A moving window is the list of its hits, which is rewritten with compare-and-swap. A rejected hit only reads it.
"""

from __future__ import annotations

import math
import struct
from itertools import starmap
from operator import itemgetter
from typing import ClassVar, Final

from limits import storage
from limits.aio import storage as aio_storage
from limits.errors import ConfigurationError
from limits.storage.base import TimestampedSlidingWindow

from kvclient import runtime
from kvclient.errors import KvError, OperationRefused
from kvclient.integrations._common import check_option_names, connect, fit_key, in_thread, to_ttl
from kvclient.tracing import expecting

NAMESPACE: Final = "limits:"
OPTIONS: Final = ("key_prefix", "wrap_exceptions")
_HIT: Final = struct.Struct("<dQ")
"""One hit of a moving window: its time in seconds since 1970, and its cost."""
_time_s: Final = itemgetter(0)
_cost: Final = itemgetter(1)


class _WindowFull(Exception):
    """Raised inside the update of a moving window if the hit exceeds the limit, so that nothing is written."""


class KvnodeStorage(
    storage.Storage, storage.MovingWindowSupport, storage.SlidingWindowCounterSupport, TimestampedSlidingWindow
):
    """A storage backend for the rate-limiting library `limits`.

    It counts each hit exactly once across all processes, even if a node fails. It differs from the Redis backend in two
    ways. With the moving-window strategy, each hit transfers 16 bytes for every hit already in the window. With the
    sliding-window-counter strategy, windows start at multiples of their length, not at the first hit.
    """

    STORAGE_SCHEME: ClassVar = ["kvnode"]

    def __init__(self, uri: str = "", wrap_exceptions: bool = False, key_prefix: str = "", **others: object) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        check_option_names(others, OPTIONS, "storage option", ConfigurationError)
        self._kv = connect(uri)
        self._prefix = f"{NAMESPACE}{key_prefix}:"

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` turns into `StorageError`."""
        return KvError

    def _key(self, window: str | int, key: str) -> str:
        """Return the kvnode key that holds the state of the rate limit `key`.

        The result includes `window`, so that two strategies never share a key. `window` is a strategy's label or a
        window's number.
        """
        return fit_key(f"{self._prefix}{window}:{key}")

    def _count(self, window: str | int, key: str) -> int:
        item = self._kv.get(self._key(window, key))
        return 0 if item is None else int(item.value)

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to a fixed window, which ends `expiry` seconds after its first hit, and return its count."""
        return int(self._kv.add(self._key("fixed", key), amount, ttl=to_ttl(expiry)).value)

    def get(self, key: str) -> int:
        """Return the count of a fixed window."""
        return self._count("fixed", key)

    def get_expiry(self, key: str) -> float:
        """Return the time at which a fixed window ends, or the current time if there is none."""
        item = self._kv.get(self._key("fixed", key))
        return runtime.unix_s() if item is None or item.expires_at is None else item.expires_at.timestamp()

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add a hit to a moving window if it fits, and return whether it did."""

        def add_hit(window: bytes) -> bytes:
            now_s = runtime.unix_s()
            hits = _hits_after(window, now_s - expiry)
            if sum(map(_cost, hits)) + amount > limit:
                raise _WindowFull
            return b"".join(starmap(_HIT.pack, hits)) + _HIT.pack(now_s, amount)

        if amount <= 0:  # such a hit takes nothing, and storing it would let the window grow without a limit
            return True
        try:
            with expecting(_WindowFull):
                self._kv.update(self._key("moving", key), add_hit, default=b"", ttl=to_ttl(expiry))
        except _WindowFull:
            return False
        return True

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of the oldest hit in a moving window, and the cost of all its hits."""
        item = self._kv.get(self._key("moving", key))
        now_s = runtime.unix_s()
        hits = _hits_after(b"" if item is None else item.raw, now_s - expiry)
        return min(map(_time_s, hits), default=now_s), sum(map(_cost, hits))

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add a hit to a sliding window counter if it fits, and return whether it did."""
        window, left_s = _current_window(expiry)
        most = limit - math.floor(self._count(window - 1, key) * left_s / expiry)
        try:
            with expecting(OperationRefused):
                self._kv.incr(self._key(window, key), amount, max=most, ttl=to_ttl(left_s + expiry))
        except OperationRefused:
            return False
        return True

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and the remaining seconds of the previous window, followed by those of the current one."""
        window, _ = _current_window(expiry)
        previous = self._count(window - 1, key)
        current = self._count(window, key)
        left_s = max(0.0, (window + 1) * expiry - runtime.unix_s())  # after the reads: the caller adds it to its clock
        return previous, left_s if previous else 0.0, current, left_s + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Reset a sliding window counter."""
        window, _ = _current_window(expiry)
        self._kv.delete_many([self._key(window - 1, key), self._key(window, key)])

    def clear(self, key: str) -> None:
        """Reset a fixed or a moving window."""
        self._kv.delete_many([self._key("fixed", key), self._key("moving", key)])

    def reset(self) -> int:
        """Reset every limit with this storage's `key_prefix`, and return the number of deleted keys."""
        return self._kv.delete_prefix(self._prefix)

    def check(self) -> bool:
        """Return whether the cluster serves a read."""
        try:
            self._kv.exists(self._prefix)
        except KvError:
            return False
        return True


def _hits_after(window: bytes, start_s: float) -> list[tuple[float, int]]:
    return [hit for hit in _HIT.iter_unpack(window) if hit[0] > start_s]


def _current_window(length_s: int) -> tuple[int, float]:
    """Divide Unix time into windows of `length_s`, and return the current one's number and its remaining seconds."""
    window, elapsed_s = divmod(runtime.unix_s(), length_s)
    return int(window), length_s - elapsed_s


class AsyncKvnodeStorage(
    aio_storage.Storage,
    aio_storage.MovingWindowSupport,
    aio_storage.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """The async version of `KvnodeStorage`, a rate-limit storage backend, for use with `limits.aio`.

    Its calls run in threads, so any event loop can use it.
    """

    STORAGE_SCHEME: ClassVar = ["async+kvnode"]

    def __init__(self, uri: str = "", wrap_exceptions: bool = False, key_prefix: str = "", **others: object) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._blocking = KvnodeStorage(uri.removeprefix("async+"), wrap_exceptions, key_prefix, **others)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` turns into `StorageError`."""
        return KvError

    incr = in_thread(KvnodeStorage.incr)
    get = in_thread(KvnodeStorage.get)
    get_expiry = in_thread(KvnodeStorage.get_expiry)
    acquire_entry = in_thread(KvnodeStorage.acquire_entry)
    get_moving_window = in_thread(KvnodeStorage.get_moving_window)
    acquire_sliding_window_entry = in_thread(KvnodeStorage.acquire_sliding_window_entry)
    get_sliding_window = in_thread(KvnodeStorage.get_sliding_window)
    clear_sliding_window = in_thread(KvnodeStorage.clear_sliding_window)
    clear = in_thread(KvnodeStorage.clear)
    reset = in_thread(KvnodeStorage.reset)
    check = in_thread(KvnodeStorage.check)
