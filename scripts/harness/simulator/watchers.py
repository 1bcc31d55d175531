"""Clients that watch a key until the run is over, and what they must have seen (R80).

Decides: what may follow on what, and that the last state is shown in the end.  Leaves to others: whether a state may be
shown at all (`oracle`).
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

import kvclient
from kvclient.errors import KvError
from kvclient.wire.values import NO_VERSION, Version, version_stamp_ms
from kvnode.core.model.version import version_base_ballot, version_text
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.violation import broken

WAIT_S: Final = 3.0
"""In place of `watching.WAIT_S`."""
SHOWN_S: Final = 2 * WAIT_S
"""Within which the last state is shown once everything has come to rest: a wait, and a strong read."""


class ReadChecker(Protocol):
    """Checks the items that clients receive against the oracle."""

    oracle: Oracle

    def row_key(self, key: str) -> bytes:
        """Return the row key of `key` in the default store."""

    def check_shown(self, key: str, item: kvclient.Item | None, *, is_strong: bool | None) -> None:
        """Report a violation if a client must not have received `item`."""


class Watcher:
    """One watch, begun anew whenever it ends with an error."""

    def __init__(self, watch: ReadChecker, name: str, kv: kvclient.Kv, key: str) -> None:
        self.name, self.key = name, key
        self._watch, self._kv = watch, kv
        self._latest = NO_VERSION
        """The greatest version that was shown."""
        self.last: kvclient.Item | None = None

    async def main(self) -> None:
        """Watch for ever."""
        while True:
            try:
                states = self._kv.watch(self.key, timeout=1.0)
                self._take(await anext(states), is_first=True)
                async for item in states:
                    self._take(item)
            except KvError:
                await asyncio.sleep(0.1)

    def _take(self, item: kvclient.Item | None, *, is_first: bool = False) -> None:
        self.last = item
        if item is None:
            return
        self._watch.check_shown(self.key, item, is_strong=None)
        is_again = item.version == self._latest and (is_first or self.key.startswith("t"))
        if item.version <= self._latest and not is_again and not self._may_come_back(item.version):
            text = f"{version_text(item.version)} after {version_text(self._latest)}"
            broken("a watch goes back", f"{self.name}, {self.key}: {text}")
        self._latest = max(item.version, self._latest)

    def _may_come_back(self, version: Version) -> bool:
        """Return whether a state may follow on a greater one: that was an eventual write that others did not have, or
        has been purged."""
        is_lost = version_stamp_ms(self._latest) and version_base_ballot(version) == version_base_ballot(self._latest)
        is_purged = self._watch.oracle.graves.version(self._watch.row_key(self.key)) >= self._latest
        return bool(is_lost) or is_purged
