"""A store for `py-key-value`, the storage interface of FastMCP; see docs/how-to/use-py-key-value.md."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from functools import partial
from typing import Final

from key_value.aio.errors import DeserializationError
from key_value.aio.stores.base import (
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
    ManagedEntry,
)

from kvclient.integrations._common import connect, fit_key, key_part, read_many, to_ttl
from kvclient.integrations._workers import to_thread
from kvclient.item import Item
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.first_error import raise_write_error
from kvclient.options import Ttl
from kvclient.store import Store

NAMESPACE: Final = "key-value:"
LISTED_MAX: Final = 10_000
"""Maximum number of keys or collections in a listing without a `limit`, as in py-key-value's own stores."""
_TTL_S_MIN: Final = 0.001


class KvnodeStore(
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
):
    """A `py-key-value` store in a kvnode cluster. A value is visible to all processes as soon as it is put.

    It works from any event loop, and needs no closing, because all stores with one URL share a client. A failure of the
    cluster raises a `KvError`.
    """

    def __init__(self, url: str = "", *, default_collection: str | None = None) -> None:
        """Create the store, which connects at its first call. Without a `url`, it reads KVNODE_URL."""
        self._kv = connect(url)
        super().__init__(default_collection=default_collection, stable_api=True)

    def _load(self, item: Item | None) -> ManagedEntry | None:
        if item is None:
            return None
        return self._serialization_adapter.load_json(item.raw.decode(errors="replace"))

    def _dump(self, collection: str, key: str, entry: ManagedEntry) -> bytes:
        text: str = self._serialization_adapter.dump_json(entry, key=key, collection=collection)
        return text.encode()

    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        return self._load(await to_thread(self._kv, self._kv.get, _key(collection, key)))

    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        names = [_key(collection, key) for key in keys]
        items = await to_thread(self._kv, read_many, self._kv, names)
        return [self._load(items[name]) for name in names]

    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        value = self._dump(collection, key, managed_entry)
        await to_thread(self._kv, self._kv.put, _key(collection, key), value, ttl=_ttl(managed_entry.ttl))

    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None,
        created_at: datetime,
        expires_at: datetime | None,
    ) -> None:
        entries = zip(keys, managed_entries, strict=True)
        values = {_key(collection, key): self._dump(collection, key, entry) for key, entry in entries}
        await to_thread(self._kv, self._kv.put_many, values, ttl=_ttl(ttl))

    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        return await to_thread(self._kv, self._kv.pop, _key(collection, key)) is not None

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        return await to_thread(self._kv, self._pop_all, {_key(collection, key) for key in keys}) if keys else 0

    def _pop_all(self, names: set[str]) -> int:
        """Delete keys, and count those that existed. The calls share the client's loop, and need no thread each."""
        thread, store = self._kv._here()
        popped = thread.run(each(names, partial(_pop, store)), has_effect=True)
        raise_write_error(popped)
        return list(popped.values()).count(True)

    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        return await to_thread(
            self._kv,
            lambda: [_name(item, "key") for item in self._kv.scan(_prefix(collection), limit=limit or LISTED_MAX)],
        )

    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        return await to_thread(self._kv, self._collections, limit or LISTED_MAX)

    def _collections(self, limit: int) -> list[str]:
        """List the collections by reading the first key of each."""
        names: list[str] = []
        after = ""
        while len(names) < limit and (first := list(self._kv.scan(NAMESPACE, after=after, limit=1))):
            names.append(_name(first[0], "collection"))
            after = first[0].key.partition("/")[0] + "0"  # "0" is the character after "/"
        return names

    async def _delete_collection(self, *, collection: str) -> bool:
        return await to_thread(self._kv, self._kv.delete_prefix, _prefix(collection)) > 0

    async def _delete_store(self) -> bool:
        await to_thread(self._kv, self._kv.delete_prefix, NAMESPACE)
        return True


async def _pop(store: Store, name: str) -> bool:
    return await store.pop(name) is not None


def _prefix(collection: str) -> str:
    return f"{NAMESPACE}{key_part(collection)}/"


def _key(collection: str, key: str) -> str:
    return fit_key(_prefix(collection) + key)


def _ttl(ttl_s: float | None) -> Ttl:
    return to_ttl(None if ttl_s is None else max(ttl_s, _TTL_S_MIN))


def _name(item: Item, field: str) -> str:
    """Read an entry's key or collection name from `field` of its value, because the item's own key may be a hash."""
    try:
        return str(json.loads(item.raw)[field])
    except (ValueError, LookupError, TypeError) as error:
        raise DeserializationError(
            f"the value of {item.key!r:.80} is not an entry of py-key-value: delete it"
        ) from error
