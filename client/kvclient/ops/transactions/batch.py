"""Combines the runs of several transaction functions into one transaction, without I/O (R288).

Suppose that `credit` is 10, and two calls each debit it and store a receipt. The first reads 10 and writes 9. The
second reads that buffered 9, and writes 8. The batch commits three keys: `credit` becomes 8 if it still has the ETag of
the 10, and both receipts are created if they are still absent.

Invariant: every checked read of a member agrees with the members before it. It has found their last write of the key
or, if there is none, the version that the commit requires. The commit thus equals the members' own, one after another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final

from kvclient.item import Item
from kvclient.net.routing.routing_table import Table
from kvclient.ops.transactions.buffered import BufferedWrite
from kvclient.ops.transactions.run_state import Run, Touched, condition_for
from kvclient.ops.transactions.transact import STEP_CHECK, STEP_CONTENT, KeySteps
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_NONE, CHECK_PRESENT, DELETE, KEEP, PUT, PUT_KEEP_TTL
from kvclient.wire.values import (
    NO_VERSION,
    Version,
    body_expires_ms,
    body_is_absent,
    body_version,
    version_before,
    version_timestamp_ms,
)

KEYS_MAX: Final = 1024
"""The most keys that several calls commit together. A greater batch saves little, and loses more at a conflict."""
_STEP_BYTES: Final = 128
"""More than the encoding of a key's step adds to its name and value."""


class Fit(Enum):
    """Whether a finished run can join a batch."""

    YES = auto()
    STALE = auto()
    """It has read something else than the batch has at this point, so its function must run again."""
    LATER = auto()
    """It needs a commit of its own, or the batch is full."""


class _Key:
    """What the members of a batch have done with one key."""

    __slots__ = ("check", "read", "w", "writes")

    def __init__(self) -> None:
        self.read: bytes | None = None
        """The stored body on which the batch depends, if a member has read the key before any has written it."""
        self.check = CHECK_NONE
        """The condition of a first write that follows no read."""
        self.writes: list[BufferedWrite] = []
        self.w = 0


class Batch:
    """The members' reads and writes, in their order."""

    def __init__(self, table: Table, bodies: dict[bytes, bytes]) -> None:
        self._table = table
        self.bodies = bodies
        """The stored bodies that were read for the batch or by its members. They may be older than a later call."""
        self._keys: dict[bytes, _Key] = {}
        self._bytes = 0
        self._w: int | None = None
        self.readers = Counter[bytes]()
        """How many members have read each key."""

    def last_write(self, name: bytes) -> BufferedWrite | None:
        """Return the last member's write of a key, if any."""
        key = self._keys.get(name)
        return key.writes[-1] if key is not None and key.writes else None

    def fit(self, run: Run) -> Fit:
        """Return whether `run` can be the next member. An empty batch has room for any run."""
        used = {name: touched for name, touched in run.items() if touched.is_sent}
        if not all(self._agrees(name, touched) for name, touched in used.items() if touched.is_checked):
            return Fit.STALE
        if not self._keys:
            return Fit.YES
        is_full = (
            len(self._keys) + sum(name not in self._keys for name in used) > KEYS_MAX
            # If the first member is too large, a smaller value in its place would hide that from the commit.
            or self._bytes + max(0, self._growth(run)) > self._table.value_bytes_max // 2
        )
        needs_other_quorum = run.has_writes and _write_quorum(run) != self._w
        needs_outcome = any(self._needs_outcome(name, touched) for name, touched in used.items() if name in self._keys)
        return Fit.LATER if is_full or needs_other_quorum or needs_outcome else Fit.YES

    def _agrees(self, name: bytes, touched: Touched) -> bool:
        write = self.last_write(name)
        if write is not None or touched.buffered is not None:
            return write is touched.buffered
        return name not in self.bodies or _compared_version(self.bodies[name]) == _compared_version(touched.body or b"")

    def _needs_outcome(self, name: bytes, touched: Touched) -> bool:
        """Return whether a run's use of a key that is in the batch depends on what only the nodes can tell."""
        write = self.last_write(name)
        return (write is not None and write.is_opaque) or _requires_existing_key(touched)

    def _growth(self, run: Run) -> int:
        """Return by how many bytes `run` would make the commit larger."""
        size = 0
        for name, touched in run.items():
            if touched.is_sent and name not in self._keys:
                size += len(name) + _STEP_BYTES
            if touched.part.steps:
                replaced = self.last_write(name)
                size += len(touched.part.steps[0][STEP_CONTENT]) - (len(replaced.content) if replaced else 0)
        return size

    def add(self, run: Run) -> dict[Any, BufferedWrite]:
        """Make `run` the next member, which must fit. Return its writes, by the labels of their keys."""
        self._bytes += self._growth(run)
        writes: dict[Any, BufferedWrite] = {}
        for name, touched in run.items():
            if not touched.is_sent:
                continue
            key = self._keys.get(name) or self._keys.setdefault(name, _Key())
            if touched.is_checked:
                self.readers[name] += 1
                if not key.writes:
                    key.read = self.bodies[name] = touched.body or b""
            if touched.part.steps:
                writes[touched.part.label] = self._write(name, key, touched)
        if writes:
            self._w = _write_quorum(run)
        return writes

    def _write(self, name: bytes, key: _Key, touched: Touched) -> BufferedWrite:
        action, _, _, content, ttl_ms = touched.part.steps[0]
        if action == PUT_KEEP_TTL and key.writes:  # the expiry to keep is that of the earlier write
            earlier = key.writes[-1]
            action, ttl_ms = (PUT, ttl_ms) if earlier.action == DELETE else (earlier.action, earlier.ttl_ms)
        if _requires_existing_key(touched):
            key.check = CHECK_PRESENT
        keeps_unknown_expiry = action == PUT_KEEP_TTL and key.read is None
        is_opaque = keeps_unknown_expiry or self._table.store_type(name) != "value"
        key.writes.append(BufferedWrite(touched.part.key, action, content, ttl_ms, is_opaque=is_opaque))
        key.w = touched.part.w
        return key.writes[-1]

    def parts(self) -> list[KeySteps]:
        """Return the transaction to commit. The label of each key is its name, since the members' stores may differ."""
        parts = []
        for name, key in self._keys.items():
            check, etag = (key.check, "") if key.read is None else condition_for(key.read)
            last = key.writes[-1] if key.writes else None
            step = (last.action, check, etag, last.content, last.ttl_ms) if last else (KEEP, check, etag, b"", 0)
            label = name.decode()
            parts.append(KeySteps(label, label.partition("\0")[2], name, [step], _as_it_is, key.w))
        return parts

    def is_conflict(self, name: bytes) -> bool:
        """Return whether a failed condition on the key `name` means that it has changed since it was read."""
        return self._keys[name].read is not None

    def complete(self, made: Mapping[str, Item | None], seen: SessionVersions) -> None:
        """Give each write its version and times, after the commit has returned `made` and noted it in `seen`."""
        for name, key in self._keys.items():
            if not key.writes:
                continue
            item = made[name.decode()]
            version = seen.version(name) if item is None else item.version
            created_ms = version_timestamp_ms(version) if item is None else item._times()[1]
            for writes_after, write in enumerate(reversed(key.writes)):
                # Only the last write was stored. The others get earlier versions, whose ETags cannot overwrite it.
                own = version_before(version, writes_after) if writes_after and version else version
                write.commit(own, _expiry_ms(write, key.read, created_ms), created_ms, is_last=not writes_after)


def _requires_existing_key(touched: Touched) -> bool:
    """Return whether a run has put a key with `ttl="keep"`, and has no checked read that says whether it exists."""
    steps = touched.part.steps
    return not touched.is_checked and bool(steps) and touched.sent.steps[0][STEP_CHECK] == CHECK_PRESENT


def _expiry_ms(write: BufferedWrite, read: bytes | None, created_ms: int) -> int:
    if write.action == PUT_KEEP_TTL and (read is None or not body_is_absent(read)):
        return body_expires_ms(read) if read else 0
    return created_ms + write.ttl_ms if write.ttl_ms else 0


def _compared_version(body: bytes) -> Version:
    """Return what a condition compares. All absent keys are alike."""
    return NO_VERSION if body_is_absent(body) else body_version(body)


def _write_quorum(run: Run) -> int:
    return max(touched.part.w for touched in run.values() if touched.part.steps)


def _as_it_is(item: Item) -> Item:
    return item
