"""Tells the checker which values a store has evicted, from the rows on the disks (R131)."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from kvclient.wire.values import Version, body_content, body_version, content_payload
from kvnode.core.model.record import KeyState, entry_body
from kvnode.core.model.row_key import name_of
from kvnode.core.model.version import version_successor
from kvnode.testing.checker.keyed import value_after
from kvnode.testing.checker.operation import Operation

_TOMBSTONE: Final = b""


class Evictions:
    """The versions that the disks have had in one store, for each key and value."""

    def __init__(self, store: str) -> None:
        self._prefix = f"{store}\0".encode()
        self._versions: dict[tuple[bytes, bytes], set[Version]] = defaultdict(set)

    def on_durable(self, key: bytes, key_state: KeyState) -> None:
        """Note the versions in a row."""
        for body in (key_state.accepted.body, key_state.committed.body, entry_body(key_state.overlay)):
            if body and key.startswith(self._prefix, 2):
                content = body_content(body)
                self._versions[name_of(key), content_payload(content) if content else _TOMBSTONE].add(
                    body_version(body)
                )

    def has_evicted(self, write: Operation) -> bool:
        """Return whether a disk has had the tombstone that evicts `write`: the successor of its value's version."""
        name, value = self._prefix + write.key.encode(), value_after(write)
        tombstones = self._versions[name, _TOMBSTONE]
        if value is None:  # an increment whose sum is unknown
            return bool(tombstones)
        return not tombstones.isdisjoint(map(version_successor, self._versions[name, str(value).encode()]))
