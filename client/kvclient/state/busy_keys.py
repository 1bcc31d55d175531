"""Remembers the keys on which this client's transactions conflict, so that further ones queue for them (R289)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from kvclient.state.yielding import Yielding

BUSY_S: Final = 1.0
"""How long a key counts as busy after a conflict or a shared commit.

All calls of a batch return together, which often empties the queue just before their callers start the next ones.
"""
IDLE_MAX: Final = 256
"""The number of keys above which those without a queue are forgotten."""
CALLS_MAX: Final = 4096
"""The most calls that share a commit."""
WINS_MAX: Final = 8
"""Maximum number of consecutive commits before a client pauses for any others."""


class BusyKey:
    """What a client has learnt about a contended key."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.queue: Any = None
        """The key's `CommitQueue`, while it has calls."""
        self.busy_until_s = 0.0
        self.paused_until_s = 0.0
        self.contended_until_s = 0.0
        """Until when other clients count as waiting for the key, because a commit has conflicted."""
        self.yielding = Yielding(WINS_MAX)
        self.conflicts = 0
        """The number of commits that have conflicted since the last success."""
        self.won_s = 0.0
        """The loop time of the last success."""
        self.commit_s = 0.0
        """Seconds that the latest commit took."""
        self.calls_max = CALLS_MAX
        """The most calls that the next batch may have. It is lower after the nodes have refused a batch."""
        self.companions: list[bytes] = []
        """Other keys that several calls of a batch have read. The next batch reads them together with this key."""


class BusyKeys:
    """One client's busy keys. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self._keys: dict[bytes, BusyKey] = {}
        self.commits: dict[bytes, asyncio.Event] = {}
        """For each key that a call is writing in a commit of its own, the event that marks the end of that commit."""

    @contextmanager
    def committing(self, names: Sequence[bytes]) -> Iterator[None]:
        """A context manager that lists the keys `names` in `commits`."""
        ended = asyncio.Event()
        self.commits.update(dict.fromkeys(names, ended))
        try:
            yield
        finally:
            ended.set()
            for name in names:
                if self.commits.get(name) is ended:
                    del self.commits[name]

    def find(self, name: bytes, now_s: float) -> BusyKey | None:
        """Return the key `name` if a transaction that reads it must queue."""
        key = self._keys.get(name)
        return key if key is not None and (key.queue is not None or now_s < key.busy_until_s) else None

    def add(self, name: bytes, now_s: float) -> BusyKey:
        """Record that transactions contend for the key `name`."""
        key = self.find(name, now_s) or BusyKey(name)
        key.busy_until_s = now_s + BUSY_S
        self._keys.pop(name, None)
        if len(self._keys) >= IDLE_MAX and (idle := next((k for k in self._keys.values() if k.queue is None), None)):
            del self._keys[idle.name]
        self._keys[name] = key
        return key
