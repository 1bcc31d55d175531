"""Watches: long-polling reads that wait for a key to change (R80).

A watch fires once reads of the local replica can see a newer version. For an eventual write, that is when the write is
on disk (R6). A change to an unwatched key costs one dictionary lookup, or nothing if the node has no watches. If many
watches wait for one key, they are completed over several event-loop iterations. A watch is removed at once if it is
cancelled or its client disconnects.

The replica may have an older version than the client has seen. Either the replica lags, or it has purged the key, in
which case the key's next version may be smaller. The replica cannot tell which, so it ends the wait early, and the
client makes a strong read.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvclient.wire.values import Version, body_is_absent, body_version
from kvnode.core.marks import mark
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import exposed_body
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.coordinator.request import Request
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import TimerHandle, Timers

WATCHES_PER_ITERATION: Final = 256
"""Maximum number of watches completed in one event-loop iteration. This many take a few milliseconds."""
_BATCH_PAUSE_S: Final = 0.01
_BEHIND_S: Final = 0.25
"""How long a watch waits if its client has already seen a newer version than this replica has.

The replica usually catches up sooner, through a commit notification.
"""


class _Wait(NamedTuple):
    request: Request
    seen: Version
    timer: TimerHandle
    callback: Callable[[], None]


class Watches:
    """The pending watches of one node, by row key."""

    def __init__(self, registers: Registers, timers: Timers) -> None:
        self.count = 0
        self._registers = registers
        self._timers = timers
        self._waits: dict[bytes, dict[int, _Wait]] = {}
        self._by_link: dict[Link, dict[int, tuple[bytes, int]]] = {}
        """An index into `_waits`: maps a client's link, and then a request number, to a (key, watch number) tuple."""
        self._last_number = 0
        self._soon: set[bytes] = set()
        """Keys to check in the next event-loop iteration."""
        self._unwritten: set[bytes] = set()
        """Keys to check again once their pending writes are on disk."""
        self._behind: set[int] = set()
        """The ids of the watches whose client has seen a newer version of the key than this replica has.

        A timer ends each of these watches after `_BEHIND_S`, unless the replica has caught up.
        """
        self._listener = self._on_change

    def add(self, request: Request, key: bytes, seen: Version, wait_s: float, callback: Callable[[], None]) -> None:
        """Call `callback` once reads of `key` can see a version newer than `seen`, or after `wait_s` seconds.

        If the watch is cancelled first, `request` gets a reply and `callback` is not called. Raises DamagedRow.
        """
        self._last_number = number = self._last_number + 1
        timer = self._timers.call_later(wait_s, partial(self._end, key, number))
        self._waits.setdefault(key, {})[number] = _Wait(request, seen, timer, callback)
        self._by_link.setdefault(request.link, {})[request.number] = key, number
        self.count += 1
        if self.count == 1:
            self._registers.listeners.append(self._listener)
        self._check(key)

    def on_cancel(self, link: Link, message: m.CancelWatch) -> None:
        """Cancel one of a client's watches, unless it has ended already."""
        if found := self._by_link.get(link, {}).get(message.number):
            self._cancel(*found)

    def cancel_all(self, link: Link) -> None:
        """Cancel the watches of a client that has disconnected."""
        for key, number in list(self._by_link.get(link, {}).values()):
            self._cancel(key, number)

    def _cancel(self, key: bytes, number: int) -> None:
        request = self._remove(key, number).request
        request.statistics.in_flight += 1  # a waiting watch is not counted, but every reply is
        request.reply(m.ItemReply(request.number, b"", {}))

    def leave(self, is_local: Callable[[bytes], bool]) -> None:
        """End the watches of keys that this node no longer replicates, so that their clients retry elsewhere."""
        gone = [key for key in self._waits if not is_local(key)]
        for number, key in enumerate(gone):
            self._timers.call_later(number // WATCHES_PER_ITERATION * _BATCH_PAUSE_S, partial(self._leave, key))

    def _leave(self, key: bytes) -> None:
        for number in tuple(self._waits.get(key, ())):
            self._end(key, number)

    def _on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        if key in self._waits:
            self._check_soon(key)

    def _check_soon(self, key: bytes) -> None:
        """Check the key in a later event-loop iteration, so that a batch of writes is reported only once."""
        if key not in self._soon:
            self._soon.add(key)
            self._timers.call_soon(partial(self._check, key))

    def _check(self, key: bytes) -> None:
        """Complete the watches for which the key now has a newer visible version.

        If watches remain and writes of the key are pending, check again once those are on disk.
        """
        self._soon.discard(key)
        waits = self._waits.get(key)
        if waits is None:
            return
        register = self._registers.get(key)
        body = exposed_body(register.durable)
        visible = body_version(body)
        is_absent = body_is_absent(body)
        # To a client that has seen no version, a tombstone is no news.
        due = [number for number, wait in waits.items() if wait.seen < visible and (wait.seen or not is_absent)]
        for number in [number for number, wait in waits.items() if wait.seen > visible and number not in self._behind]:
            self._behind.add(number)
            self._timers.call_later(_BEHIND_S, partial(self._end_if_behind, key, number))
        for number in due[:WATCHES_PER_ITERATION]:
            self._end(key, number)
        if len(due) > WATCHES_PER_ITERATION:
            self._check_soon(key)
        elif key in self._waits and register.pins and key not in self._unwritten:
            self._unwritten.add(key)
            self._registers.when_written(partial(self._on_written, key))

    def _end_if_behind(self, key: bytes, number: int) -> None:
        self._behind.remove(number)
        wait = self._waits.get(key, {}).get(number)
        if wait is not None and wait.seen > body_version(exposed_body(self._registers.get(key).durable)):
            mark("watch-ahead-of-replica")
            self._end(key, number)

    def _on_written(self, key: bytes) -> None:
        self._unwritten.discard(key)
        self._check_soon(key)

    def _end(self, key: bytes, number: int) -> None:
        self._remove(key, number).callback()

    def _remove(self, key: bytes, number: int) -> _Wait:
        waits = self._waits[key]
        wait = waits.pop(number)
        if not waits:
            del self._waits[key]
        own = self._by_link.get(wait.request.link, {})
        own.pop(wait.request.number, None)  # a faulty client may have used the number twice
        if not own:
            self._by_link.pop(wait.request.link, None)
        self.count -= 1
        if not self.count:
            self._registers.listeners.remove(self._listener)
        wait.timer.cancel()
        return wait
