"""Simulated clients that watch a prefix until the run ends, and the checks of what they receive (R108).

Each key's states are checked as for the watch of one key (R80). After quiescence, the state that a watcher has built
from its changes must equal a complete scan.
"""

from __future__ import annotations

import asyncio
from typing import Final

import kvclient
from kvclient.errors import KvError
from kvclient.ops.watches.watch_prefix import KeyChange
from kvclient.wire.values import Version
from kvnode.core.model.version import version_text
from scripts.harness.simulator.violation import fail_check
from scripts.harness.simulator.watchers import ReadChecker, Watcher

FINAL_STATE_S: Final = 15.0
"""Time within which a watch must deliver the final state after quiescence: a failed poll, a pause and a scan."""
_PAUSE_S: Final = 0.25


class PrefixWatcher:
    """One watch on a prefix, which continues after every error."""

    def __init__(self, context: ReadChecker, name: str, kv: kvclient.Kv, store: str, prefix: str) -> None:
        self.name = name
        self._context, self._kv, self._store, self._prefix = context, kv, store, prefix
        self._versions: dict[str, Version] = {}
        self._keys: dict[str, Watcher] = {}
        self._is_synced = False

    async def main(self) -> None:
        """Watch the prefix forever, checking each change."""
        changes = self._kv.store(self._store).watch_prefix(self._prefix, timeout=1.0)
        while True:
            try:
                self._take(await anext(changes))
            except KvError:
                await asyncio.sleep(0.1)

    def _take(self, change: KeyChange) -> None:
        key, item = change
        if not key:
            if self._is_synced:
                fail_check("prefix watch repeats its marker", self.name)
            self._is_synced = True
            return
        if not key.startswith(self._prefix) or (item and item.version) == self._versions.get(key):
            fail_check("prefix watch yields no change", f"{self.name}, prefix {self._prefix!r}: {change}")
        if self._store == "default":
            self._keys.setdefault(key, Watcher(self._context, self.name, self._kv, key)).take(item)
        elif item is not None and item.version < self._versions.get(key, item.version):
            fail_check("watch went backwards", f"{self.name}, {self._store}: {change}")
        if item is None:
            del self._versions[key]
        else:
            self._versions[key] = item.version

    async def check_final_state(self, kv: kvclient.Kv) -> None:
        """Check that the watcher's state comes to equal a complete scan by the client `kv`."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + FINAL_STATE_S
        while differing := await self._differences(kv):
            if loop.time() > end_s:
                fail_check("prefix watch misses the final state", f"{self.name}, store {self._store}: {differing}")
            await asyncio.sleep(_PAUSE_S)

    async def _differences(self, kv: kvclient.Kv) -> str:
        if not self._is_synced:
            return "the initial state is incomplete"
        try:
            stored = {item.key: item.version async for item in kv.store(self._store).scan(self._prefix, complete=True)}
        except KvError as error:
            return f"the scan failed: {error}"
        keys = sorted({key for key, _ in stored.items() ^ self._versions.items()})
        return "; ".join(f"{key} is {_text(stored.get(key))}, not {_text(self._versions.get(key))}" for key in keys)


def _text(version: Version | None) -> str:
    return "absent" if version is None else version_text(version)
