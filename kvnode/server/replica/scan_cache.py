"""The values that scans read repeatedly, for keys that are not in the register cache (R262).

A scan of a key that is here costs one lookup in a dictionary, instead of a read and a decoding of its row.

A value enters only when scans load it for the second time within a while, as with the doorkeeper of TinyLFU. A scan
that passes over a store once therefore displaces nothing. The memory is part of `register_bytes_max`. A new value takes
it from the least used registers, and new registers take it back from the oldest values. While few scans
find their values here, a `FillBudget` lets only a sample of the loaded rows reach the doorkeeper.

The cache may always use a quarter of its limit, and more only in proportion to the registers. With the defaults, scans
thus add at most 16 MiB of values to an otherwise idle node, and take 64 MiB on a node whose register cache was full.

Invariant: a key has a value here only while its row cannot change. `Registers` calls `forget` whenever a key gets a
register, which every write needs, and when it drops a row. Bulk repair inserts only keys that have no row.
"""

from __future__ import annotations

from array import array
from itertools import islice
from typing import Final

from crc32c import crc32c

from kvclient.wire.values import BODY_HEADER_BYTES, TAG_JSON
from kvnode.core.fill_budget import FillBudget
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import visible_body
from kvnode.server.replica.row_traits import held_bytes

ROW_BYTES_MAX: Final = 16 * 1024
"""Only smaller rows are cached. A larger one costs less to load than to send."""
_ENTRY_OVERHEAD_BYTES: Final = 140
"""The memory of an entry besides its key and its value: two objects, and their share of the dictionary."""
_EVICTED_PART: Final = 64
"""An eviction removes one in this many values. A dictionary is slow to find its oldest key after many removals."""
_BYTES_PER_SLOT: Final = 256
"""The doorkeeper has a slot of two bytes for this many bytes of the cache: a few for each value that fits."""


class ScanCache:
    """A bounded map from row key to visible value, which may have expired."""

    def __init__(self, bytes_max: int) -> None:
        self.size_bytes = 0
        """The estimated memory of all entries."""
        self._bytes_max = bytes_max
        self._bodies: dict[bytes, bytes] = {}
        self._loaded: array[int] = array("H")
        """The doorkeeper: a hash table with fingerprints of recently loaded keys. A new one overwrites an old one."""
        self._budget = FillBudget(bytes_max // _BYTES_PER_SLOT)
        self._excess_bytes = 0
        """The size of the registers that were evicted for other registers, since the last eviction here."""

    def get(self, key: bytes) -> bytes:
        """Return the encoded value of `key`, or empty bytes if it is not cached."""
        body = self._bodies.get(key, b"") if self.size_bytes else b""
        if body:
            self._budget.on_hits(1)
        return body

    def offer(self, key: bytes, row: KeyState, registers_bytes: int) -> bool:
        """Note that a scan has loaded the durable `row` of a key that is not cached. Return whether it is now.

        `registers_bytes` is the present size of all registers.
        """
        if not self._budget.on_misses(1) or not self._was_loaded(key) or not (body := plain_body(row)):
            return False
        self._bodies[key] = body
        self.size_bytes += _entry_bytes(key, body)
        self._excess_bytes = max(0, self._excess_bytes - _entry_bytes(key, body))
        allowed_bytes = min(self._bytes_max, (self._bytes_max + 3 * registers_bytes) // 4)
        while self.size_bytes > allowed_bytes:
            self._evict()
        return True

    def forget(self, key: bytes) -> None:
        """Remove the value of `key`, if it is cached."""
        body = self._bodies.get(key, b"") if self.size_bytes else b""
        if body:
            del self._bodies[key]
            self.size_bytes -= _entry_bytes(key, body)

    def on_register_evicted(self, register_bytes: int) -> None:
        """Give the registers as much memory as they have had to evict."""
        if self.size_bytes:
            self._excess_bytes += register_bytes
            if self._excess_bytes > register_bytes + self.size_bytes // _EVICTED_PART:
                self._excess_bytes = 0
                self._evict()

    def _was_loaded(self, key: bytes) -> bool:
        if not self._loaded:  # a node that serves no scans needs no table
            self._loaded = array("H", [0]) * (self._bytes_max // _BYTES_PER_SLOT + 1)
        checksum: int = crc32c(key)  # `hash` would differ between two runs of a simulation
        slot = checksum % len(self._loaded)
        fingerprint = checksum >> 16 | 1
        if self._loaded[slot] == fingerprint:
            return True
        self._loaded[slot] = fingerprint
        return False

    def _evict(self) -> None:
        for key in list(islice(self._bodies, 1 + len(self._bodies) // _EVICTED_PART)):
            self.forget(key)


def plain_body(row: KeyState) -> bytes:
    """Return the visible value, or empty bytes if a scan needs more of the row, as for a proposal or a CRDT."""
    if row.accepted_ballot or has_txn_state(row.committed.dedup_table) or held_bytes(row) >= ROW_BYTES_MAX:
        return b""
    body = visible_body(row)
    return body if len(body) > BODY_HEADER_BYTES and body[BODY_HEADER_BYTES] <= TAG_JSON else b""


def _entry_bytes(key: bytes, body: bytes) -> int:
    return _ENTRY_OVERHEAD_BYTES + len(key) + len(body)
