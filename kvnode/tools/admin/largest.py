"""Find the largest keys and key prefixes of a store for `kvnode usage --store`, in one pass and bounded memory.

A prefix ends with one of the separators ":", "/" and "|". The keys under a prefix are adjacent in sorted order, so
running totals are needed only for the prefixes of the latest key, and the results are exact.

The largest hash tags (the `{...}` part that places keys in the same partition) are found in a second pass, which holds
the tags of one partition at a time.
"""

from __future__ import annotations

import heapq
import re
from dataclasses import dataclass
from typing import Any

from kvclient.wire.values import tag_name

_SEPARATORS = re.compile(r"[:/|]")


_Row = tuple[int, str, int]
"""The size in bytes, the text and the number of keys of a key, a prefix or a tag. A heap sorts these by size."""


@dataclass(slots=True)
class _Prefix:
    text: str
    keys: int = 0
    size_bytes: int = 0
    parts: int = 0
    """Number of direct children of this prefix, which are keys or longer prefixes, like the entries of a directory."""


class Largest:
    """Finds the `limit` largest keys, and the `limit` largest key prefixes, among the keys passed to `add`."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._keys: list[_Row] = []
        self._prefixes: list[_Row] = []
        self._open = [_Prefix("")]
        """The prefixes of the latest key, shortest first. Later keys may still add to them."""

    def add(self, key: str, size_bytes: int) -> None:
        """Add a key, which must sort after all earlier ones."""
        self._keep_if_large(self._keys, size_bytes, key, 1)
        texts = ["", *(key[: found.end()] for found in _SEPARATORS.finditer(key))]
        while len(self._open) > len(texts) or self._open[-1].text != texts[len(self._open) - 1]:
            self._close_longest_prefix()
        self._open += map(_Prefix, texts[len(self._open) :])
        self._add_to_longest_prefix(1, size_bytes)

    def finish(self) -> dict[str, list[dict[str, Any]]]:
        """Return the lists `largest_keys` and `largest_prefixes` in a dictionary, each sorted by decreasing size."""
        while len(self._open) > 1:
            self._close_longest_prefix()
        keys, prefixes = (sorted(heap, key=lambda row: (-row[0], row[1])) for heap in (self._keys, self._prefixes))
        return {
            "largest_keys": [{"key": key, "bytes": size} for size, key, _ in keys],
            "largest_prefixes": [{"prefix": text, "keys": count, "bytes": size} for size, text, count in prefixes],
        }

    def _close_longest_prefix(self) -> None:
        prefix = self._open.pop()
        if prefix.parts > 1:  # otherwise it repeats the figures of one key, or of one longer prefix
            self._keep_if_large(self._prefixes, prefix.size_bytes, prefix.text, prefix.keys)
        self._add_to_longest_prefix(prefix.keys, prefix.size_bytes)

    def _add_to_longest_prefix(self, keys: int, size_bytes: int) -> None:
        parent = self._open[-1]
        parent.keys += keys
        parent.size_bytes += size_bytes
        parent.parts += 1

    def _keep_if_large(self, heap: list[_Row], size_bytes: int, text: str, keys: int) -> None:
        if len(heap) < self._limit:
            heapq.heappush(heap, (size_bytes, text, keys))
        elif size_bytes > heap[0][0]:
            heapq.heapreplace(heap, (size_bytes, text, keys))


class LargestTags:
    """Finds the `limit` largest hash tags (the `{...}` part of a key), by the total size of their keys.

    Add the keys one partition at a time, because all keys of a tag share a partition (R162) but need not be adjacent.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._largest: list[_Row] = []
        self._open: dict[bytes, tuple[int, int]] = {}
        """The size in bytes and the number of keys of each tag in the current partition."""

    def add(self, key: str, size_bytes: int) -> None:
        """Add a key's size to the total of its hash tag (its `{...}` part), if it has one."""
        if tag := tag_name(b"\0" + key.encode()):
            size, keys = self._open.get(tag, (0, 0))
            self._open[tag] = size + size_bytes, keys + 1

    def end_partition(self) -> None:
        """Finish the current partition: merge its tag totals into the `limit` largest so far, and discard the rest."""
        ended = [(size, tag[1:].decode(), keys) for tag, (size, keys) in self._open.items()]
        self._largest = heapq.nsmallest(self._limit, self._largest + ended, key=lambda row: (-row[0], row[1]))
        self._open = {}

    def finish(self) -> dict[str, list[dict[str, Any]]]:
        """Return `{"largest_tags": [...]}`: each hash tag with its key count and bytes, largest first."""
        return {"largest_tags": [{"tag": tag, "keys": keys, "bytes": size} for size, tag, keys in self._largest]}
