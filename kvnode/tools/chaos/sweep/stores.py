"""Reset the temporary cluster between two runs of a sweep: delete all keys, or only the locks that a run has left."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from typing import Final

from kvclient import Item, sync
from kvclient.internal import is_lock, item_expires_ms
from kvclient.wire.lock_keys import queue_key
from kvnode.local.statefile import LocalError

PASSES_MAX: Final = 10


class Stores:
    """All stores of the cluster, through a client that is not recorded. Its methods raise KvError."""

    def __init__(self, kv: sync.Kv) -> None:
        self._kv = kv

    def empty(self) -> None:
        """Delete every key but the hidden counters of fencing tokens, which never go back. Raises LocalError."""
        for _ in range(PASSES_MAX):
            found = list(self._stores_with_keys())
            if not found:
                return
            for store, replicas, items in found:
                _delete(store, replicas, items)
        raise LocalError("cannot empty the temporary cluster, because keys keep appearing: stop whatever writes to it")

    def expire_locks(self, names: Collection[str]) -> None:
        """Delete the locks. `names` are further keys that serve as locks if they have an expiry."""
        for store, replicas, items in self._stores_with_keys():
            _delete(store, replicas, _locks(store, items, names))

    def drop_waiters(self, locks: Collection[str]) -> None:
        """Delete the queues of these locks, which no scan shows. The next run would wait behind a killed process."""
        for name in locks:
            store, _, key = name.partition("\0")
            self._kv.store(store).delete(queue_key(key), consistency="strong", concurrency="last-write")

    def locked_s(self, names: Collection[str]) -> float:
        """Return the seconds until these locks have expired by themselves."""
        locks = [each for store, _, items in self._stores_with_keys() for each in _locks(store, items, names)]
        return max((item_expires_ms(each) / 1000 - time.time() for each in locks), default=0)

    def _stores_with_keys(self) -> Iterator[tuple[sync.Store, int, list[Item]]]:
        """Yield each store that has keys, with its number of replicas and its items."""
        for name, settings in self._kv.stores(complete=True).items():
            store = self._kv.store(name)
            if settings["has_keys"] and (items := list(store.scan(complete=True))):
                yield store, settings["replicas"], items


def _locks(store: sync.Store, items: list[Item], names: Collection[str]) -> list[Item]:
    expiring = (each for each in items if each.expires_at is not None)
    return [each for each in expiring if is_lock(each) or f"{store.name}\0{each.key}" in names]


def _delete(store: sync.Store, replicas: int, items: list[Item]) -> None:
    # A replica that lags could show the next run an old value.
    store.delete_many([each.key for each in items], consistency="strong", w=replicas)
