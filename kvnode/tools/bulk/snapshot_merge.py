"""Merge the pages of the nodes' snapshots into the values that the cluster held, without I/O (R116).

Each key is decided on its own, as in a salvage. Enough replicas are read, so the selected record is the last one that
was chosen, or a proposal that builds on it. That holds for any such set of replicas, so the set may change from page to
page.

A key with an intent is kept until all others have been read. Its intent is applied if the selected record of the
transaction's primary has the commit record, which is dropped only when no intent is left (R55). Memory therefore grows
only with the transactions that were in progress.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

from kvclient import Item
from kvclient.internal import item_expires_ms, item_from_body
from kvclient.wire.client_messages import SnapshotPage, SnapshotRow
from kvclient.wire.lock_keys import is_queue_key
from kvclient.wire.values import NO_BALLOT
from kvnode.core.model.intents import Intent
from kvnode.core.model.record import NO_RECORD, Entry, KeyState, Record, entry_body, entry_is_absent_based
from kvnode.tools.bulk.salvage_merge import Survivors, Transactions, split_key

Items = dict[str, list[Item]]
"""Items by store."""


class Merge:
    """The merge of one snapshot. Pass all pages to `add`, and then call `finish`."""

    def __init__(self, time_ms: int, copies: Callable[[str], int]) -> None:
        """`time_ms` decides what has expired, and `copies` returns a store's replication factor."""
        self._time_ms = time_ms
        self._copies = copies
        self._transactions = Transactions()
        self.locked: dict[bytes, tuple[Survivors, Intent]] = {}
        """The keys that `add` has held back because they have an intent, by row key."""

    def add(self, replicas: Sequence[str], pages: Mapping[str, SnapshotPage]) -> tuple[Items, bytes | None]:
        """Merge pages that begin at the same key, as far as all of them reach. `replicas` is in preference order.

        Return the items, and the row key at which the next pages begin, or None at the end of the partition.
        """
        last = min((page.rows[-1][0] for page in pages.values() if page.more), default=None)
        first, *others = [page.rows for page in pages.values()]
        if all(rows == first for rows in others):
            bodies = [(row[0], self._body(row)) for row in first]
        else:
            found = sorted(self._by_key(replicas, pages, last).items())
            bodies = [(key, self._body(rows[0]) if len(rows) == 1 else self._merged(key, rows)) for key, rows in found]
        return self._items(bodies), None if last is None else last + b"\0"

    def finish(self) -> Items:
        """Resolve the transactions, and return the items of the keys that were held back because of an intent."""
        return self._items((key, self._transactions.resolve(*held)[0]) for key, held in self.locked.items())

    def _by_key(
        self, replicas: Sequence[str], pages: Mapping[str, SnapshotPage], last: bytes | None
    ) -> dict[bytes, list[SnapshotRow]]:
        """Return the distinct rows of each key up to `last`, ignoring those from the key's former replicas."""
        found: defaultdict[bytes, list[SnapshotRow]] = defaultdict(list)
        for name, page in pages.items():
            place = replicas.index(name)
            for row in page.rows:
                key = row[0]
                if last is not None and key > last:
                    break
                if row not in found.get(key, ()) and place < self._copies(split_key(key)[0]):
                    found[key].append(row)
        return found

    def _body(self, row: SnapshotRow) -> bytes:
        """Return the encoded value of a key for which all replicas sent the same `row`."""
        key, ballot, body, dedup_table, overlay, _ = row
        if not (overlay or dedup_table):
            return body
        if not ballot and entry_is_absent_based(Entry(overlay)):
            return entry_body(Entry(overlay))
        return self._merged(key, [row])

    def _merged(self, key: bytes, rows: Iterable[SnapshotRow]) -> bytes:
        """Merge a key's rows into its encoded value.

        A key with an intent is saved in `locked`, and gives empty bytes.
        """
        survivors = Survivors([_state(row) for row in rows])
        self._transactions.discover(key, survivors)
        if survivors.intent is None:
            return survivors.body()
        self.locked[key] = survivors, survivors.intent
        return b""

    def _items(self, bodies: Iterable[tuple[bytes, bytes]]) -> Items:
        items: Items = defaultdict(list)
        for row_key, body in bodies:
            store, key = split_key(row_key)
            item = item_from_body(key, body)
            if item is not None and not 0 < item_expires_ms(item) <= self._time_ms and not is_queue_key(key):
                items[store].append(item)
        return items


def _state(row: SnapshotRow) -> KeyState:
    _, ballot, body, dedup_table, overlay, settled = row
    return KeyState(NO_BALLOT, NO_BALLOT, NO_RECORD, ballot, Record(body, dedup_table), Entry(overlay), bool(settled))
