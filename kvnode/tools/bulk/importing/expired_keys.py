"""What an import does about a stored key whose row in the input has expired.

If the same run wrote the key from an earlier row, the last row wins, and that version is deleted by its ETag. Any other
version stays and is reported. It may be a permanent copy from an earlier import, but it may also be a login that was
renewed after the export, and the import cannot tell which.

Such a report is a *doubt*: a warning that the store may not match the input. The import still counts as complete.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from kvclient import EtagMismatch, InvalidRequest, Item, KvError, Store
from kvclient.internal import key_bytes
from kvclient.wire.values import Version, format_etag
from kvnode.tools.admin import error_text, output
from kvnode.tools.bulk.importing.checkpoint import Checkpoint

KEYS_MAX = 250_000
"""Maximum number of written keys, and of remaining keys, that are remembered by their hashes.

A further written key is reported instead of deleted. A further remaining key is not counted.
"""
NAMES_MAX = 1000
"""Maximum number of remaining keys that are listed by name."""
Retry = Callable[[Callable[[float], Awaitable[bool]]], Awaitable[bool]]
"""A function that repeats an attempt after transient errors, and passes it the seconds that are left."""


class ExpiredKeys:
    """Deletes or reports the keys of one run's expired rows. The calls for one key must not overlap."""

    def __init__(self, progress: Checkpoint, retry: Retry) -> None:
        self._progress = progress
        self._retry = retry
        self._had_doubts = progress.has_expired_keys
        """True if the interrupted run that this one resumes had a doubt. Its checkpoint does not name the keys."""
        self._written: dict[int, Version] = {}
        self._remaining: dict[int, str] = {}
        """The name of each remaining key, or "" beyond `NAMES_MAX`."""
        self._has_uncounted = False
        """True if a key remained while `_remaining` was full."""
        self._unchecked = 0
        """Number of expired rows whose keys could not be checked, because of `_failure` or an earlier error."""
        self._has_missed_own = False
        """True if a delete did not find this run's write, which may still be on its way to the majority."""
        self._failure: KvError | None = None

    def note_written(self, store: Store, item: Item) -> None:
        """Record that this run has written `item`."""
        digest = hash((store.name, item.key))
        if self._remaining.pop(digest, None) is not None:
            self._update_checkpoint()
        # The ETag of a CRDT also covers what other clients have added concurrently.
        if store.type == "value" and (len(self._written) < KEYS_MAX or digest in self._written):
            self._written[digest] = item.version

    async def expire(self, store: Store, key: str) -> None:
        """Handle an expired row of `key`.

        If the cluster returns an error, the row does not fail, because it has nothing to import. `doubts` reports it.
        """
        try:
            key_bytes(key)
        except InvalidRequest:  # no store has such a key
            return
        digest = hash((store.name, key))
        try:
            if self._failure is not None and self._failure.retryable:  # each row would wait for the same outage
                self._unchecked += 1
            elif await self._retry(partial(self._remains, store, key, self._written.pop(digest, None))):
                self._note_remaining(digest, f"{output.as_json(key)} in store {store.name!r}")
        except KvError as error:
            self._unchecked += 1
            self._failure = error
        self._update_checkpoint()

    def names(self) -> list[str]:
        """Return the first remaining keys, each with its store."""
        return sorted(filter(None, self._remaining.values()))

    def doubts(self) -> Iterator[str]:
        """Yield the reasons why the store may have keys that the input calls expired."""
        if count := len(self._remaining):
            keys = ("at least " if self._has_uncounted else "") + output.counted(count, "key")
            example = "".join(f", such as {name}" for name in self.names()[:1])
            yield (
                f"{keys} that the input calls expired {'remains' if count == 1 else 'remain'}{example}; a stored key"
                " may be newer than the input, so delete it only if an earlier import wrote it"
            )
        if self._failure is not None:
            yield (
                f"the keys of {output.counted(self._unchecked, 'expired row')} may remain, because they could not be"
                f" checked: {error_text.format_error(self._failure)}"
            )
        # "At least" covers the uncounted keys, unless later rows have overwritten all the counted ones.
        has_only_uncounted = self._has_uncounted and not count
        if self._had_doubts or self._has_missed_own or has_only_uncounted:
            yield "the keys of some expired rows may remain, and are not listed; import again to list them"

    def _note_remaining(self, digest: int, name: str) -> None:
        if len(self._remaining) < KEYS_MAX:
            self._remaining.setdefault(digest, name if len(self._remaining) < NAMES_MAX else "")
        else:
            self._has_uncounted = True

    def _update_checkpoint(self) -> None:
        has_unlisted = self._had_doubts or self._has_uncounted or self._has_missed_own
        self._progress.has_expired_keys = bool(has_unlisted or self._remaining or self._unchecked)

    async def _remains(self, store: Store, key: str, own: Version | None, left_s: float) -> bool:
        """Delete the version `own` of `key`, if there is one, and return whether the key still exists."""
        if own is not None:
            try:
                await store.delete(key, etag=format_etag(own), consistency="strong", timeout=left_s)
            except EtagMismatch as mismatch:
                self._has_missed_own |= mismatch.current is None
        return await store.exists(key, consistency="strong", timeout=left_s)
