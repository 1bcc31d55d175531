"""Merge the pages of the nodes' snapshots into the values that the cluster held, for a backup and without I/O (R116).

Each key gets the value that a Paxos proposer would select from the replicas' rows. The replicas that are read intersect
every write quorum, so that value is the last chosen one, or a proposal that builds on it. Any set of replicas with that
property will do, so different pages may come from different replicas.

A key with a transaction's provisional write (an intent) is held back until all other keys have been read. The intent is
then applied if the transaction's primary key has a commit record. The nodes keep that record as long as any intent
remains (R55). Only these keys are held back, so memory use grows only with the transactions that were in progress.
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
from kvnode.tools.bulk.backup.replica_merge import Survivors, Transactions, split_key

Items = dict[str, list[Item]]
"""A list of items (keys with their values) for each store name."""


class Merge:
    """Merges the replicas' rows of one snapshot into one value per key. Pass all pages to `add`, then call `finish`."""

    def __init__(
        self,
        time_ms: int,
        copies: Callable[[str], int],
        saves: Callable[[str], bool] = lambda store: True,
        check_primaries: Callable[[dict[bytes, bytes]], None] = lambda primaries: None,
    ) -> None:
        """Prepare to merge the replicas' rows of one snapshot.

        Keys that have expired by `time_ms` are left out. The callback `copies` returns the replica count of a store.
        A store for which `saves` is false contributes only its commit records. `check_primaries` gets the primary of
        each locked key, and raises if too few of its replicas were read.
        """
        self._time_ms = time_ms
        self._copies = copies
        self._saves = saves
        self._check_primaries = check_primaries
        self._transactions = Transactions()
        self.locked: dict[bytes, tuple[Survivors, Intent]] = {}
        """Maps each storage key that is locked by a transaction to a tuple of its replicas' copies and its intent.

        The intent is the transaction's provisional write. These keys are held back until `finish` is called.
        """

    def add(self, replicas: Sequence[str], pages: Mapping[str, SnapshotPage]) -> tuple[Items, bytes | None]:
        """Merge one page of a partition from each replica, up to the last key that all pages cover.

        All pages must begin at the same key. `replicas` is the partition's preference list.

        Return a tuple of the merged items and the storage key at which the next pages begin. That key is None at the
        end of the partition.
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
        """Return the items that were held back because a transaction had locked their keys.

        A transaction's writes are applied to them only if it committed. Raises the errors of `check_primaries`.
        """
        # An intent without a body only locks its key, which keeps its value whatever the outcome.
        intents = {key: intent for key, (_, intent) in self.locked.items() if intent.body}
        self._check_primaries({key: intent.txn_primary or key for key, intent in intents.items()})
        return self._items((key, self._transactions.resolve(*held)[0]) for key, held in self.locked.items())

    def _by_key(
        self, replicas: Sequence[str], pages: Mapping[str, SnapshotPage], last: bytes | None
    ) -> dict[bytes, list[SnapshotRow]]:
        """Group the distinct rows in `pages` by key, up to the key `last`.

        A row is ignored if it comes from a node that is no longer a replica of its key.
        """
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
        """Return a key's encoded value, in the case where all replicas sent the same `row` for the key."""
        key, ballot, body, dedup_table, overlay, _ = row
        if not (overlay or dedup_table):
            return body
        if not ballot and entry_is_absent_based(Entry(overlay)):
            return entry_body(Entry(overlay))
        return self._merged(key, [row])

    def _merged(self, key: bytes, rows: Iterable[SnapshotRow]) -> bytes:
        """Merge the replicas' rows for `key`, and return its encoded value.

        If the key has a transaction's provisional write, save it in `locked` for later and return empty bytes.
        """
        survivors = Survivors([_state(row) for row in rows])
        self._transactions.discover(key, survivors)
        if survivors.intent is None:
            return survivors.body()
        if self._saves(split_key(key)[0]):
            self.locked[key] = survivors, survivors.intent
        return b""

    def _items(self, bodies: Iterable[tuple[bytes, bytes]]) -> Items:
        items: Items = defaultdict(list)
        for row_key, body in bodies:
            store, key = split_key(row_key)
            item = item_from_body(key, body) if self._saves(store) else None
            if item is not None and not 0 < item_expires_ms(item) <= self._time_ms and not is_queue_key(key):
                items[store].append(item)
        return items


def _state(row: SnapshotRow) -> KeyState:
    _, ballot, body, dedup_table, overlay, settled = row
    return KeyState(NO_BALLOT, NO_BALLOT, NO_RECORD, ballot, Record(body, dedup_table), Entry(overlay), bool(settled))
