"""Read the keys of a running Redis server for `kvnode import`, with redis-py.

SCAN lists the keys page by page. The result is not a snapshot, and the keys have no stable order, so an import cannot
be resumed. Redis receives only read commands.

The reader asks for the size of each value first, so that it can fetch values in batches of at most `BATCH_BYTES_MAX`.
It reads a larger collection in pages, and gives up once the collection exceeds the size limit of a value.

A thread reads the batches, so that the import's writes do not time out while SCAN looks for the next matching key.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from itertools import count
from typing import Any

from kvclient import ConfigError, InvalidRequest
from kvclient.wire.values import TTL_MS_MAX
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import django_entries
from kvnode.tools.bulk.importing.formats import Input, ReadOptions
from kvnode.tools.bulk.importing.redis_server import RedisServer
from kvnode.tools.bulk.importing.streams import Entry
from kvnode.tools.bulk.jsonl import Line
from kvnode.util.sanitize import sanitize_line

PAGE_KEYS = 500
BATCH_BYTES_MAX = 4 << 20
_ELEMENT_OVERHEAD_BYTES_MAX = 256
"""An upper bound on the bytes of overhead that Redis needs for one element of a list.

The import assumes that an element takes at most twice its own size in Redis's memory, plus this overhead. No such bound
holds for the other collections, whose hash tables keep their size when elements are removed.
"""
_NUMBER_BYTES_MAX = 48
"""The most text that one element's numbers need, such as an integer and its score. Redis stores them in binary."""
_COMPRESSION_MAX = 88
"""The best ratio of LZF, which encodes 264 bytes in 3. With `list-compress-depth`, Redis compresses lists with it."""
_COMMANDS: dict[str, tuple[str, ...]] = {
    "string": ("STRLEN", "GET"),
    "hash": ("HLEN", "HGETALL"),
    "list": ("LLEN", "LRANGE", "0", "-1"),
    "set": ("SCARD", "SMEMBERS"),
    "zset": ("ZCARD", "ZRANGE", "0", "-1", "WITHSCORES"),
}
"""Maps each Redis type to the commands that fetch a value of that type.

Each tuple holds the command for the value's length, the command that reads the value, and any further arguments.
"""


@dataclass(slots=True)
class _Key:
    """A Redis key to import, with the type and size that are looked up before its value is read."""

    name: bytes
    type: str = "string"
    length: int = 0
    """The value's length: the byte count of a string, or the element count of a collection."""
    size: int = 0
    """The approximate number of bytes of the value."""
    error: Exception | None = None
    """The reason why the key cannot be imported."""
    has_expiring_fields: bool = False

    @property
    def size_max(self) -> int:
        """An upper bound on the bytes of the value, before JSON escapes. Redis cannot report those of a collection."""
        if self.type == "string":
            return self.size
        return self.size * (_COMPRESSION_MAX if self.type == "list" else 1) + self.length * _NUMBER_BYTES_MAX


class _Buffer:
    """A buffer for one batch of entries from Redis. When it is empty, it fetches the next batch in a thread."""

    def __init__(self, batches: Iterator[list[Entry]], cancel: Callable[[], None]) -> None:
        self._cancel = cancel
        self._batches = batches
        self._entries = deque[Entry]()
        self._reading: asyncio.Future[None] | None = None
        self._has_ended = False
        self._error: InvalidRequest | None = None

    def pending(self) -> asyncio.Future[None] | None:
        """Return a future for the next batch from Redis, or None if the next entry can be taken without waiting."""
        if self._reading is None and not self._entries and not self._has_ended:
            self._reading = asyncio.ensure_future(self._read())
        return self._reading

    async def _read(self) -> None:
        try:
            batch = await asyncio.to_thread(next, self._batches, None)
        except InvalidRequest as error:
            batch, self._error = None, error
        except asyncio.CancelledError:
            self._cancel()  # the process cannot exit while the thread waits for Redis
            raise
        self._entries.extend(batch or ())
        self._has_ended = batch is None
        self._reading = None

    def entries(self) -> Iterator[Entry]:
        """Yield the entries fetched from Redis.

        Before taking each entry, the caller must call `pending`, and await the result unless it is None.
        """
        while self._entries:
            yield self._entries.popleft()
        if self._error:
            raise self._error


def is_url(name: str) -> bool:
    """Return whether the source `name` given to `kvnode import` is meant as a URL rather than a file.

    A mistyped URL counts too, because it may contain a password that a "file not found" error would print.
    """
    return re.search(r"(?i)://|^rediss?:|:.*@.*:\d", name) is not None and not os.path.lexists(name)


class RedisSource:
    """A source for `kvnode import` that reads the keys of one database of a Redis server."""

    def __init__(self, url: str, options: ReadOptions, note: Callable[[str], None], retry_s: float) -> None:
        """Connect to the Redis server at `url`. Raises ConfigError.

        `note` is called with one message for each kind of data that is not imported. If the server fails later, reads
        are retried for `retry_s` seconds.
        """
        if options._replace(kind=None, match=None, convert=None, serializer=None) != ReadOptions():
            raise ConfigError(
                "--format, --encoding, --delimiter, --quoting and the column options apply only to files; omit them"
            )
        if options.kind and options.convert:
            raise ConfigError("--convert determines the type of each value; omit --as")
        if options.serializer and not options.convert:
            raise ConfigError("--serializer applies only to a Django cache; add --convert")
        self._options = options
        self._note = cache(note)
        self._numbers = count(1)
        self._server = RedisServer(url, retry_s, self._note)
        self._gaps: list[str] = []
        self.name = self._server.name
        self.count = self._server.size if options.match is None else 0
        """The estimated number of keys to import, or 0 if no estimate is available."""
        self._note_omissions(self._server.info)

    def _note_omissions(self, info: dict[str, Any]) -> None:
        for gap in self._server.gaps():
            self._note(gap)
        if others := [name[2:] for name in info if re.fullmatch(r"db\d+", name) and name != f"db{self._server.db}"]:
            self._note(f"other databases have keys, which are not imported: {', '.join(others)}")
        keyspace = info.get(f"db{self._server.db}", {})
        # Redis 7.4 and Valkey 9 let single fields of a hash expire.
        self._may_expire_fields = bool(keyspace.get("subexpiry") or keyspace.get("keys_with_volatile_items"))
        if info.get("cluster_enabled"):
            self._gaps.append(
                "the server is one node of a Redis Cluster, with only its own keys; import from each primary"
            )

    def close(self) -> None:
        """Close the connection."""
        self._server.close()

    def read(self, value_bytes_max: int, now_ms: int) -> Input:
        """Return the keys and values of the Redis database as the input of an import.

        Expiry times are computed from `now_ms`, the current time in the cluster, so Redis's clock does not matter.
        """
        self._value_bytes_max = value_bytes_max
        self._offset_ms = now_ms - time.monotonic() * 1000
        options = self._options
        buffer = _Buffer(self._batches(), self._server.cancel)
        values = f"entries of {options.convert}" if options.convert else f"strings as {options.kind or 'bytes'}"
        keys = "all keys" if options.match is None else f"the keys that match {options.match!r:.80}"
        description = f"a Redis database: {keys}, {values}"
        return Input(buffer.entries(), "redis", description, pending=buffer.pending, gaps=self._gaps.copy)

    def _batches(self) -> Iterator[list[Entry]]:
        match = () if self._options.match is None else ("MATCH", os.fsencode(self._options.match))
        cursor = None
        listed = 0
        while cursor != 0:
            (reply,) = self._run([("SCAN", cursor or 0, *match, "COUNT", PAGE_KEYS)])
            if isinstance(reply, Exception):
                raise self._server.unreadable(self._server.describe(reply))
            cursor, names = reply
            listed += len(names)
            yield from self._page(names)
        if not match:
            self._compare_sizes(listed)
        self._gaps += self._server.gaps()

    def _compare_sizes(self, listed: int) -> None:
        """Report missing keys if the number `listed` by SCAN is less than Redis's key count (DBSIZE).

        Keys that have expired during the import do not count as missing.
        """
        first = self._server.size
        info = self._server.info
        last, *stats = self._run([("DBSIZE",), ("INFO", "stats")] if info else [("DBSIZE",)])
        if not isinstance(last, int):
            return
        has_stats = stats and isinstance(stats[0], dict)
        expired = stats[0].get("expired_keys", 0) - info.get("expired_keys", 0) if has_stats else 0
        if listed < max(first - expired, last):
            self._gaps.append(
                f"Redis listed {listed:,} keys, but counted {first:,} at the start and {last:,} at the end; stop the"
                " application's writes, and connect without a proxy"
            )

    def _page(self, names: list[bytes]) -> Iterator[list[Entry]]:
        keys = [_Key(name) for name in names]
        self._inspect(keys, lambda key: ("TYPE", key.name), self._set_type)
        self._inspect(keys, lambda key: (_COMMANDS[key.type][0], key.name), self._set_length)
        collections = [key for key in keys if key.type != "string"]
        self._inspect(collections, lambda key: ("MEMORY", "USAGE", key.name, "SAMPLES", 0), self._set_usage)
        if failed := [self._entry(key, key.error, jsonl.NEVER) for key in keys if key.error]:
            yield failed
        batch: list[_Key] = []
        size = 0
        for key in (key for key in keys if not key.error):
            if size + key.size_max > BATCH_BYTES_MAX:
                yield list(self._fetch(batch))
                batch = []
                size = 0
            batch.append(key)
            size += key.size_max
        yield list(self._fetch(batch))

    def _inspect(
        self, keys: list[_Key], command: Callable[[_Key], tuple[Any, ...]], record: Callable[[_Key, Any], None]
    ) -> None:
        """Send `command(key)` to Redis for each key that has no error so far, and pass each reply to `record`."""
        keys = [key for key in keys if not key.error]
        for key, reply in zip(keys, self._run(map(command, keys)), strict=True):
            record(key, reply)

    def _set_type(self, key: _Key, reply: bytes | Exception) -> None:
        if isinstance(reply, Exception):
            key.error = reply
        elif reply != b"none":  # GET will report a key that no longer exists
            key.type = reply.decode()
        if key.type not in _COMMANDS:
            key.error = InvalidRequest(f"kvnode has no equivalent of the Redis type {key.type}")
        elif self._options.convert and key.type != "string":
            key.error = InvalidRequest(f"a Redis {key.type} is not a cache entry; import it without --convert")

    def _set_length(self, key: _Key, reply: int | Exception) -> None:
        if isinstance(reply, Exception):
            key.error = reply
            return
        key.size = key.length = reply
        if key.type != "string":
            stored_bytes_min = reply * len('"",')
        elif self._options.convert or self._options.kind in ("json", "text"):
            stored_bytes_min = reply // 4 - 1  # a conversion may shrink it
        else:
            stored_bytes_min = reply
        if stored_bytes_min > self._value_bytes_max:
            key.error = self._too_large()

    def _set_usage(self, key: _Key, reply: int | Exception | None) -> None:
        if not isinstance(reply, int):  # the server does not allow MEMORY, so the value may be large
            key.size = BATCH_BYTES_MAX + 1
            return
        key.size = reply
        if key.type == "list" and reply > 2 * self._value_bytes_max + _ELEMENT_OVERHEAD_BYTES_MAX * (key.length + 1):
            key.error = self._too_large()

    def _too_large(self) -> InvalidRequest:
        return InvalidRequest(f"the value exceeds the limit of {self._value_bytes_max:,} bytes; raise value_bytes_max")

    def _fetch(self, keys: list[_Key]) -> Iterator[Entry]:
        is_paged = len(keys) == 1 and keys[0].type != "string" and keys[0].size > BATCH_BYTES_MAX
        replies = [self._read_in_pages(keys[0])] if is_paged else []
        commands: list[tuple[Any, ...]] = []
        for key in keys:  # PTTL directly follows the read, because a write in between may change the expiry time
            _, read, *arguments = _COMMANDS[key.type]
            commands += [("PTTL", key.name)] if is_paged else [(read, key.name, *arguments), ("PTTL", key.name)]
        replies += self._run(commands)
        now_ms = round(self._offset_ms + time.monotonic() * 1000)  # taken afterwards, so that no key expires early
        self._find_expiring_fields(keys, replies[::2])
        for key, value, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
            if isinstance(ttl_ms, Exception):
                value, ttl_ms = ttl_ms, 0
            elif ttl_ms == -2 or (not value and value != b""):  # Redis has no empty collections
                value = None
            elif ttl_ms > TTL_MS_MAX:
                self._note("some keys expire in more than 100 years; they are stored without an expiry time")
            yield self._entry(key, key.error or value, now_ms + ttl_ms if 0 <= ttl_ms <= TTL_MS_MAX else jsonl.NEVER)

    def _find_expiring_fields(self, keys: list[_Key], values: list[Any]) -> None:
        if not self._may_expire_fields:
            return
        pairs = zip(keys, values, strict=True)
        hashes = [(key, value) for key, value in pairs if key.type == "hash" and isinstance(value, dict) and value]
        replies = self._run(("HPTTL", key.name, "FIELDS", len(fields), *fields) for key, fields in hashes)
        for (key, _), ttls_ms in zip(hashes, replies, strict=True):
            if isinstance(ttls_ms, Exception):
                key.error = ttls_ms
            else:  # -1 means no expiry, and -2 that the field has gone since it was read
                key.has_expiring_fields = any(ttl_ms >= 0 for ttl_ms in ttls_ms)

    def _read_in_pages(self, key: _Key) -> Any:
        """Return the elements of a collection, or the exception that describes why it cannot be imported."""
        elements: Any = {"list": [], "set": set()}.get(key.type, {})
        cursor = 0
        size = 0
        step = 1
        while True:
            if key.type == "list":
                (reply,) = self._run([("LRANGE", key.name, cursor, cursor + step - 1)])
            else:
                (reply,) = self._run([(f"{key.type[0].upper()}SCAN", key.name, cursor, "COUNT", step)])
            if isinstance(reply, Exception):
                return reply
            if key.type == "list":
                page = reply
                cursor = cursor + step if page else 0
            else:
                cursor, page = reply
            parts = dict(page) if key.type == "zset" else page
            if key.type != "list":  # a scan repeats elements while Redis shrinks the hash table
                parts = [part for part in set(parts) if part not in elements]
                parts += [page[field] for field in parts] if key.type == "hash" else []
            size += sum(len(part) + len('"",') for part in parts)
            if size > self._value_bytes_max:
                return self._too_large()
            (elements.extend if key.type == "list" else elements.update)(page)
            if cursor == 0:
                return elements
            step = min(2 * step, PAGE_KEYS)  # the first pages are short, because each element may be large

    def _run(self, commands: Iterable[tuple[Any, ...]]) -> list[Any]:
        return self._server.run(commands)

    def _entry(self, key: _Key, value: Any, expires_ms: int) -> Entry:
        number = next(self._numbers)
        shown = sanitize_line(key.name[:200].decode(errors="backslashreplace"))
        return Entry(number, number, partial(self._parse, key, value, expires_ms), f'key "{shown}"')

    def _parse(self, source: _Key, value: Any, expires_ms: int) -> Line:
        if isinstance(value, Exception):
            has_changed = str(value).startswith("WRONGTYPE")
            raise InvalidRequest(
                "its type changed during the import; import it again" if has_changed else self._server.describe(value)
            )
        key = _text(source.name, "the key")
        if value is None:  # it has expired or was deleted since SCAN listed it
            return Line(key, b"", expires_ms=1)
        if convert := self._options.convert:
            key, value = django_entries.convert(
                key, value, convert, self._value_bytes_max, self._note, self._options.serializer
            )
        elif source.type == "string":
            value = jsonl.parse_untyped(value, self._options.kind, self._value_bytes_max, self._note)
        else:
            value = jsonl.compact(_collection(source.type, value))
        if source.has_expiring_fields:
            lost = "some fields of the hash have their own expiry times"
            return Line(key, value, expires_ms=None if expires_ms == jsonl.NEVER else expires_ms, lost_expiry=lost)
        return Line(key, value, expires_ms=expires_ms)


def _collection(type_: str, reply: Any) -> dict[str, Any] | list[str]:
    """Convert a hash or a sorted set to a dictionary, and a list or a set to a list. Raises InvalidRequest."""
    text = partial(_text, what=f"an element of the {type_}")
    if type_ == "hash":
        return {text(field): text(value) for field, value in reply.items()}
    if type_ != "zset":
        return [text(element) for element in (sorted(reply) if type_ == "set" else reply)]
    pairs = reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2], strict=True)
    scores = {text(member): score for score, member in sorted((float(score), member) for member, score in pairs)}
    if not all(map(math.isfinite, scores.values())):
        raise InvalidRequest("the sorted set has an infinite score, which JSON cannot represent")
    return scores


def _text(data: bytes, what: str) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"{what} is not UTF-8 text: {error.reason} at byte {error.start}") from error
