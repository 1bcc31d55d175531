"""What one run of a transaction function has read and written, key by key.

The function's `Transaction` fills a `Run`. When the function has ended, `atomically` commits that run, alone or in a
batch. A key that was read becomes a condition of the commit, so that the commit fails if the key has changed since.
"""

from __future__ import annotations

from typing import Final

from kvclient.item import Item, item_from_body
from kvclient.ops.transactions.buffered import BufferedWrite, NotStoredYet
from kvclient.ops.transactions.transact import STEP_CONTENT, KeySteps, Step
from kvclient.wire.client_messages import (
    CHECK_ABSENT,
    CHECK_ETAG,
    CHECK_NONE,
    CHECK_PRESENT,
    KEEP,
    PUT,
    PUT_KEEP_TTL,
)
from kvclient.wire.values import NO_VERSION, body_is_absent, body_version, format_etag

Found = bytes | BufferedWrite
"""What a read finds: a key's encoded version and value, or the write of an earlier call in the same batch."""
_NO_STEP: Final[Step] = KEEP, CHECK_NONE, "", b"", 0


def condition_for(body: bytes) -> tuple[int, str]:
    """Return the check and the ETag which require that a key still has `body`."""
    return (CHECK_ABSENT, "") if body_is_absent(body) else (CHECK_ETAG, format_etag(body_version(body)))


class Touched:
    """A key that the transaction function has read, written, or both."""

    __slots__ = ("body", "buffered", "is_checked", "part", "was_read_through_model")

    def __init__(self, part: KeySteps, found: Found | None = None) -> None:
        self.part = part
        """A `KeySteps` that holds the key's name and the transaction's last buffered write to the key, if any."""
        self.body = None if isinstance(found, BufferedWrite) else found
        """The encoded version and value that were read, or None if no stored ones were read."""
        self.buffered = found if isinstance(found, BufferedWrite) else None
        """The earlier call's write that was read instead, if any."""
        self.is_checked = self.buffered is not None  # that write may never be committed
        """Whether the commit must validate that the key is unchanged since it was read."""
        self.was_read_through_model = False
        """Whether the function has read the key through a model, which hides the fields that it does not know."""

    def item(self, run: Run) -> Item | None:
        """Return the item that the function sees: its own write if there is one, otherwise the value read."""
        if self.part.steps:
            content = self.part.steps[0][STEP_CONTENT]
            return Item(self.part.key, NO_VERSION, content, expires_ms=0, created_ms=0) if content else None
        if self.buffered is not None:
            return self.buffered.item(run.void)
        return item_from_body(self.part.key, self.body or b"")

    def write(self, part: KeySteps) -> None:
        """Replace the buffered write. If the new one keeps the expiry, it keeps that of a buffered put."""
        action, _, _, content, _ = part.steps[0]
        if action == PUT_KEEP_TTL and (earlier := self.part.last_write) is not None and earlier.action == PUT:
            steps = [(PUT, CHECK_NONE, "", content, earlier.ttl_ms)]
            part = KeySteps(part.label, part.key, part.name, steps, part.present, part.w)
        self.part = part

    @property
    def is_sent(self) -> bool:
        """Whether the commit includes this key."""
        return self.is_checked or bool(self.part.steps)

    @property
    def sent(self) -> KeySteps:
        """The operation that the commit sends for this key: its buffered write, or only a check if it has none.

        If the key was read with `check=True`, the operation requires that the key is unchanged. After a read of a
        buffered write, the ETag is "*", and only an observer gets the operation.
        """
        action, check, etag, content, ttl_ms = self.part.steps[0] if self.part.steps else _NO_STEP
        if self.buffered is not None:
            check, etag = (CHECK_ETAG, "*") if self.buffered.content else (CHECK_ABSENT, "")
        elif self.is_checked:
            check, etag = condition_for(self.body or b"")
        elif check == CHECK_PRESENT and self.body is not None and body_is_absent(self.body):
            check = CHECK_NONE  # the function knows that it creates the key
        part = self.part
        return KeySteps(part.label, part.key, part.name, [(action, check, etag, content, ttl_ms)], part.present, part.w)


class Run(dict[bytes, Touched]):
    """The keys that one run of a transaction function has read or written, indexed by store-qualified key."""

    is_over = False
    overwritten: str | None = None
    """A key that the function read, and then wrote through the client instead of the transaction."""
    has_shared_reads = False
    """Whether the function has got a body that was read for its batch, perhaps before this call began."""
    is_void = False
    """Whether the function has asked for the version or the times of a buffered write, and so must run again."""

    @property
    def has_writes(self) -> bool:
        """Whether the function has put or deleted a key."""
        return any(touched.part.steps for touched in self.values())

    @property
    def has_buffered_reads(self) -> bool:
        """Whether the function has seen a write that is not known to be committed."""
        return any(touched.buffered for touched in self.values())

    def checked_bodies(self) -> dict[bytes, bytes | None]:
        """Return the body of each key whose read must be validated."""
        return {name: touched.body for name, touched in self.items() if touched.is_checked}

    def void(self, key: str) -> None:
        """Void this run, and raise NotStoredYet, unless the function has already ended."""
        if not self.is_over:
            self.is_void = True
            raise NotStoredYet(key)

    def refresh_buffered_reads(self) -> None:
        """Turn each read of a buffered write that has since been stored into a read of the stored body."""
        for touched in self.values():
            if touched.buffered is not None and touched.buffered.body is not None:
                touched.body = touched.buffered.body
                touched.buffered = None

    def discard_writes(self) -> None:
        """Keep only the reads, because the function has raised."""
        for touched in self.values():
            touched.part.steps = []
