"""Keeps the last hour of a node's load, for `kvnode top` and `kvnode hot`.

A *tally* holds one client's counts for a period. The recorder adds tallies to the current *slot* of five seconds, and
finished slots are summed into minutes. Each minute also keeps a sample of the requested keys.

Slots and minutes begin at multiples of their length in cluster time, so that all nodes report the same periods. Nothing
is stored on disk. A finished minute has at most `MINUTE_CLIENTS_MAX` clients and their groups.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from kvclient.wire.top import HISTORY_MINUTES, MINUTE_MS
from kvnode.core.client_load import Client, Period, Tally, thin
from kvnode.core.key_sample import KEYS_KEPT, KeyCounts, KeySample, thin_keys
from kvnode.server.top.calls import NAME_BYTES_MAX

SLOT_MS: Final = 5000
MINUTE_CLIENTS_MAX: Final = 48
MINUTE_SAMPLES_MAX: Final = 8


class History:
    """The current slot of five seconds, the previous slot, and the minutes into which finished slots are summed."""

    def __init__(self) -> None:
        self._slot = Period(0)
        self._previous = Period(0)
        self._minutes: deque[Period] = deque(maxlen=HISTORY_MINUTES + 1)
        """Oldest first. The last is the minute of the current slot, and does not include that slot yet."""
        self.keys = KeySample(NAME_BYTES_MAX)
        """The keys of the current minute."""
        self._finished_keys: deque[tuple[int, KeyCounts]] = deque(maxlen=HISTORY_MINUTES)
        """The beginning and the keys of each finished minute."""

    def add(self, client: Client, tally: Tally) -> None:
        """Add calls of `client` to the current slot."""
        self._slot.add(client, tally)
        self._slot.limit()

    def begin_slot(self, now_ms: int) -> None:
        """Finish the current slot, and begin the next."""
        if not self._minutes:
            self._minutes.append(Period(now_ms))
            self._slot.from_ms = self._previous.from_ms = now_ms
            return
        if now_ms // SLOT_MS == self._slot.from_ms // SLOT_MS:  # cluster time can run slower than the node's timer
            return
        minute = self._minutes[-1]
        for client, tally in self._slot.tallies.items():
            minute.add(client, tally)
        minute.limit()
        from_ms = now_ms - now_ms % SLOT_MS
        # After a pause of the node or a step of its clock, the finished slot is not part of the last seconds.
        is_recent = 0 <= now_ms - self._slot.from_ms < 3 * SLOT_MS
        self._previous = self._slot if is_recent else Period(from_ms)
        self._slot = Period(from_ms)
        if now_ms // MINUTE_MS != minute.from_ms // MINUTE_MS:
            minute.shrink(MINUTE_CLIENTS_MAX)
            for kept in minute.tallies.values():
                kept.samples = thin(kept.samples, MINUTE_SAMPLES_MAX)
            self._finished_keys.append((minute.from_ms, thin_keys(self.keys.counts, KEYS_KEPT)))
            self.keys = KeySample(NAME_BYTES_MAX)
            self._minutes.append(Period(now_ms - now_ms % MINUTE_MS))

    @property
    def first_ms(self) -> int:
        """The time of the oldest record."""
        return self._minutes[0].from_ms if self._minutes else 0

    def recent(self) -> list[Period]:
        """Return the periods of the last 5 to 10 seconds, oldest first."""
        return [self._previous, self._slot]

    def between(self, since_ms: int, until_ms: int) -> list[Period]:
        """Return the periods that began at or after `since_ms`, and before `until_ms`."""
        return [period for period in [*self._minutes, self._slot] if since_ms <= period.from_ms < until_ms]

    def keys_between(self, since_ms: int, until_ms: int) -> list[KeyCounts]:
        """Return the keys of each minute that began at or after `since_ms`, and before `until_ms`."""
        minutes = [*self._finished_keys, (self._slot.from_ms, self.keys.counts)]
        return [counts for from_ms, counts in minutes if since_ms <= from_ms < until_ms]
