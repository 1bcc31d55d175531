"""Simulated clients that watch a key until the run ends, and check that its versions never go backwards (R80).

`oracle` checks that each returned state is valid, and `quiescence` that the final state is delivered.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

import kvclient
from kvclient.errors import KvError
from kvclient.wire.values import NO_VERSION, Version, version_timestamp_ms
from kvnode.core.model.version import version_base_ballot, version_text
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.violation import fail_check

WAIT_S: Final = 3.0
"""The long-poll duration of a watch in the simulator. Replaces `kvclient.ops.watches.watch.WAIT_S`."""
FINAL_STATE_S: Final = 2 * WAIT_S
"""Time within which a watch must return the final state after quiescence: one long poll plus one strong read."""


class ReadChecker(Protocol):
    """Checks the items that clients receive against the oracle."""

    oracle: Oracle

    def row_key(self, key: str) -> bytes:
        """Return the row key of `key` in the default store."""

    def check_read(self, key: str, item: kvclient.Item | None, *, is_strong: bool | None) -> None:
        """Report a violation if a client must not have received `item`."""


class Watcher:
    """A watch on one key that restarts after every error."""

    def __init__(self, context: ReadChecker, name: str, kv: kvclient.Kv, key: str) -> None:
        self.name, self.key = name, key
        self._context, self._kv = context, kv
        self._latest = NO_VERSION
        """The highest version received so far."""
        self.last: kvclient.Item | None = None

    async def main(self) -> None:
        """Watch the key forever, checking each state."""
        while True:
            try:
                states = self._kv.watch(self.key, timeout=1.0)
                self.take(await anext(states), is_first=True)
                async for item in states:
                    self.take(item)
            except KvError:
                await asyncio.sleep(0.1)

    def take(self, item: kvclient.Item | None, *, is_first: bool = False) -> None:
        """Check the key's next state."""
        self.last = item
        if item is None:
            return
        self._context.check_read(self.key, item, is_strong=None)
        is_again = item.version == self._latest and (is_first or self.key.startswith("t"))
        if item.version <= self._latest and not is_again and not self._may_regress_to(item.version):
            text = f"{version_text(item.version)} after {version_text(self._latest)}"
            fail_check("watch went backwards", f"{self.name}, {self.key}: {text}")
        self._latest = max(item.version, self._latest)

    def _may_regress_to(self, version: Version) -> bool:
        """Return whether `version` may follow a higher version: that one was an unreplicated eventual write, or was
        purged.
        """
        is_lost = version_timestamp_ms(self._latest) and version_base_ballot(version) == version_base_ballot(
            self._latest
        )
        is_purged = self._context.oracle.tombstones.version(self._context.row_key(self.key)) >= self._latest
        return bool(is_lost) or is_purged
