"""The operations of YCSB in the API of each store that `other_stores` starts."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from typing import Any

from scripts.benchmarks.other_stores import Calls


class Table(ABC):
    """An ordered table of records in one store."""

    may_be_stale = False

    def __init__(self, calls: Calls) -> None:
        self.put = calls.put
        self._get: Any = calls.get
        self._client = calls.client

    async def get(self, key: str) -> bytes | None:
        """Return a record, or None."""
        found = await self._get(key)
        value: bytes | None = found if found is None or isinstance(found, bytes) else found.value
        return value

    @abstractmethod
    async def insert(self, records: dict[str, bytes]) -> None:
        """Add records."""

    @abstractmethod
    async def scan(self, start: str, count: int, end: bytes) -> list[bytes]:
        """Return `count` records from the key `start` on. A store may stop at `end`, if it needs such a bound."""

    @abstractmethod
    async def exchange(self, key: str, value: bytes) -> bytes:
        """Read a record and replace it if it is unchanged, until that succeeds. Return the replaced record."""


class KvnodeTable(Table):
    """The records in a store of kvnode."""

    def __init__(self, calls: Calls, may_be_stale: bool = False) -> None:
        super().__init__(calls)
        self.may_be_stale = may_be_stale

    async def insert(self, records: dict[str, bytes]) -> None:
        """Add records."""
        await self._client.put_many(records, raise_errors=True)

    async def scan(self, start: str, count: int, end: bytes) -> list[bytes]:
        """Return `count` records from the key `start` on."""
        items = self._client.scan(after=start[:-1], limit=count, complete=not self.may_be_stale)
        return [item.value async for item in items]

    async def exchange(self, key: str, value: bytes) -> bytes:
        """Replace a record, and return the replaced one."""
        replaced = b""

        def change(current: bytes) -> bytes:
            nonlocal replaced
            replaced = current
            return value

        await self._client.update(key, change)
        return replaced


class _CompareAndSwap(Table):
    """A table whose client has no retry loop. As in kvnode's `update`, calls on one key queue instead of competing."""

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def exchange(self, key: str, value: bytes) -> bytes:
        async with self._locks[key]:
            while (current := await self.get(key)) is not None:
                if await self._swap(key, current, value):
                    return current
        raise KeyError(key)

    @abstractmethod
    async def _swap(self, key: str, expected: bytes, value: bytes) -> bool: ...


class _Postgres(_CompareAndSwap):
    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self.put = partial(self._client.fetch, "UPDATE records SET value = $2 WHERE key = $1")  # cheaper than an upsert

    async def insert(self, records: dict[str, bytes]) -> None:
        rows = ", ".join(f"(${2 * at + 1}, ${2 * at + 2})" for at in range(len(records)))
        await self._client.fetch(f"INSERT INTO records VALUES {rows}", *chain.from_iterable(records.items()))

    async def scan(self, start: str, count: int, end: bytes) -> list[bytes]:
        rows = await self._client.fetch("SELECT value FROM records WHERE key >= $1 ORDER BY key LIMIT $2", start, count)
        return [row[0] for row in rows]

    async def _swap(self, key: str, expected: bytes, value: bytes) -> bool:
        query = "UPDATE records SET value = $1 WHERE key = $2 AND value = $3 RETURNING true"
        return bool(await self._client.fetch(query, value, key, expected))


class _Glide(_CompareAndSwap):
    """Redis keeps its keys in no order, so a sorted set lists them, as in YCSB's own binding."""

    _SWAP = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('SET', KEYS[1], ARGV[2])"

    async def insert(self, records: dict[str, bytes]) -> None:
        stored = self._client.write("MSET", *chain.from_iterable(records.items()))
        listed = self._client.write("ZADD", "index", *chain.from_iterable(("0", key) for key in records))
        await asyncio.gather(stored, listed)

    async def scan(self, start: str, count: int, end: bytes) -> list[bytes]:
        reader = self._client.reader
        keys = await reader.custom_command(["ZRANGE", "index", f"[{start}", "+", "BYLEX", "LIMIT", "0", str(count)])
        return list(await reader.mget(keys))

    async def _swap(self, key: str, expected: bytes, value: bytes) -> bool:
        return bool(await self._client.write("EVAL", self._SWAP, "1", key, expected, value))


class _Etcd(_CompareAndSwap):
    async def insert(self, records: dict[str, bytes]) -> None:
        puts = [self._client.transactions.put(key.encode(), value) for key, value in records.items()]
        await self._client.transaction([], puts, [])

    async def scan(self, start: str, count: int, end: bytes) -> list[bytes]:
        from aetcd.rpc import RangeRequest  # `get_range` has no limit

        # Without `end`, etcd would count all later keys.
        found = await self._client.kvstub.Range(RangeRequest(key=start.encode(), range_end=end, limit=count))
        return [record.value for record in found.kvs]

    async def _swap(self, key: str, expected: bytes, value: bytes) -> bool:
        steps, name = self._client.transactions, key.encode()
        succeeded, _ = await self._client.transaction([steps.value(name) == expected], [steps.put(name, value)], [])
        return bool(succeeded)


TABLES: Mapping[str, Callable[[Calls], Table]] = {
    "kvnode": KvnodeTable,
    "kvnode-eventual": partial(KvnodeTable, may_be_stale=True),
    "kvnode-w1": partial(KvnodeTable, may_be_stale=True),
    "postgres": _Postgres,
    "postgres-merged": _Postgres,
    "glide": _Glide,
    "glide-merged": _Glide,
    "etcd": _Etcd,
}
"""The tables by the names of `other_stores.PEERS`."""
