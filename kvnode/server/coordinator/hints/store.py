"""On-disk storage for hints, so that they survive a restart: one row for each target node and key.

A row holds the time at which the hint was created. It also holds the eventual write itself if this node has no other
copy of it (w="any"). Rows are removed without a sync: a crash may bring back delivered hints, but delivering a hint
twice is harmless (R12, R29).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from itertools import islice
from typing import Final

from kvclient.wire.values import NO_VERSION
from kvnode.core.hint_queue import HINT_BYTES, Hint, HintQueues
from kvnode.core.model.record import NO_ENTRY, Entry, entry_version
from kvnode.core.model.row_key import name_of, prefix_of
from kvnode.server.storage.engine import Engine, RowReader

PREFIX: Final = "hint/"
_LOAD_BATCH: Final = 256
"""Number of stored hints that each tick loads after a restart. This many take about a millisecond."""
_TIME_BYTES: Final = 8


def keeps_entries(engine: RowReader, store: str) -> bool:
    """Return whether any hint on this node's disk contains a w="any" write to `store`."""
    rows = engine.scan_meta(PREFIX)
    return any(len(row) > _TIME_BYTES and name.split("/", 3)[3].startswith(f"{store}\0") for name, row in rows)


def holds_write_from_before(row: bytes, time_ms: int) -> bool:
    """Return whether a stored hint contains a w="any" write, and was created before `time_ms`."""
    return len(row) > _TIME_BYTES and int.from_bytes(row[:_TIME_BYTES], "big") < time_ms


def parse_hint(name: str, row: bytes) -> tuple[str, bytes, Entry]:
    """Parse a stored hint into its target node's name, the key, and the eventual write that it holds, if any."""
    node, _, rest = name[len(PREFIX) :].partition("/")
    partition, _, key_name = rest.partition("/")
    return node, bytes.fromhex(partition) + key_name.encode(), Entry(row[_TIME_BYTES:])


class HintStore:
    """Reads and writes the on-disk hints of one node."""

    def __init__(self, names: list[str], engine: Engine) -> None:
        self._names = names
        self._engine = engine
        self._loaded_up_to: str | None = None
        """The name of the last row that was loaded after a restart, or None unless that loading is in progress."""
        self._touched: set[str] = set()
        """The rows that were written or removed while stored hints were being loaded. The queues already know them."""
        self.orphans: dict[str, tuple[bytes, Hint]] = {}
        """The loaded hints that hold a write for a removed node, with their keys, by row name.

        A new node may take that node's name. Its hints then share these rows, and only another write may replace one.
        """

    def put(
        self,
        target: int,
        key: bytes,
        since_ms: int,
        entry: Entry = NO_ENTRY,
        *,
        sync: bool = False,
        callback: Callable[[], None] | None = None,
    ) -> None:
        """Write a hint for node `target`, and call `callback` once it is durable."""
        name = self._name(target, key)
        row = since_ms.to_bytes(_TIME_BYTES, "big") + entry
        if self.is_loading:
            self._touched.add(name)
        if entry or name not in self.orphans:
            self.orphans.pop(name, None)
            self._engine.put_meta(name, row, sync=sync, callback=callback)

    def remove(self, target: int, key: bytes) -> None:
        """Remove the hint's row, without a sync."""
        name = self._name(target, key)
        if self.is_loading:
            self._touched.add(name)
        if name not in self.orphans:
            self._engine.remove_meta(name, sync=False, callback=None)

    def entry(self, target: int, key: bytes) -> Entry:
        """Return the eventual write that is stored in the hint of `key` for node `target`.

        The result is empty if the hint holds no write, or if the hint's row has not been written yet.
        """
        row = self._engine.load_meta(self._name(target, key))
        return Entry(row[_TIME_BYTES:]) if row else NO_ENTRY

    def _name(self, target: int, key: bytes) -> str:
        return f"{PREFIX}{self._names[target]}/{prefix_of(key).hex()}/{name_of(key).decode()}"

    # -- loading after a restart

    def begin_loading(self) -> None:
        """Start to load the hints that an earlier process stored. Calls of `load` continue that."""
        self._loaded_up_to = ""

    @property
    def is_loading(self) -> bool:
        """True until all hints stored by an earlier process have been loaded."""
        return self._loaded_up_to is not None

    def load(self, queues: HintQueues, is_row_key: Callable[[bytes], bool]) -> None:
        """Load the next batch of stored hints into `queues`, or into `orphans`."""
        if self._loaded_up_to is None:
            return
        # One scan for all batches would keep SQLite's journal growing for as long as the loading takes.
        with closing(self._engine.scan_meta(PREFIX, self._loaded_up_to)) as rows:
            some = list(islice(rows, _LOAD_BATCH))
        targets = {name: index for index, name in enumerate(self._names)}
        for name, row in some:
            if name in self._touched:
                continue
            node, key, entry = parse_hint(name, row)
            target = targets.get(node, -1)
            queue = queues.by_node.get(target)
            version = entry_version(entry) if entry else NO_VERSION
            hint = Hint(int.from_bytes(row[:_TIME_BYTES], "big"), len(key) + HINT_BYTES + len(entry), version)
            if queue is None and entry and is_row_key(key):
                self.orphans[name] = key, hint
            elif queue is None or not is_row_key(key) or not (entry or queues.has_room):
                # The ring or the settings have changed. A write may be the only copy, so it is kept without room (R43).
                self._engine.remove_meta(name, sync=False, callback=None)
            elif not queue.contains(key):
                queues.restore(target, key, hint)
        if len(some) < _LOAD_BATCH:
            self._loaded_up_to = None
            self._touched.clear()
        else:
            self._loaded_up_to = some[-1][0]

    def redirect_orphans(self, is_due: Callable[[bytes, Hint], bool], redirect: Callable[[bytes, Entry], None]) -> None:
        """Pass the writes of some `orphans` to `redirect`, and remove their rows. Those that are not due wait."""
        for name, (key, hint) in list(islice(self.orphans.items(), _LOAD_BATCH)):
            if name not in self.orphans:  # a new hint has taken over the row
                continue
            if not is_due(key, hint):
                self.orphans[name] = self.orphans.pop(name)  # it must not hold up those behind it
            elif row := self._engine.load_meta(name):
                redirect(key, Entry(row[_TIME_BYTES:]))
                if self.orphans.pop(name, None) is not None:  # otherwise a new hint has taken over the row
                    self._engine.remove_meta(name, sync=False, callback=None)
