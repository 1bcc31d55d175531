"""The times of *late commits*: those that gave this replica a dead record after its grace period had begun (R270).

Suppose that this replica has missed a delete for an hour, and still serves the deleted value. It may be sending that
value to the others when the tombstone arrives. The tombstone's grace period must then start now, and not at its ballot,
or the copy could arrive after the purge.

Each time is a metadata value, because release 0.13 could not read it in the row. Its name has a hash of the key, so it
does not keep a purged key's name on the disk. It goes with the row, or at the first clean-up after its grace period.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Final

from xxhash import xxh3_128_hexdigest

from kvnode.core.marks import mark
from kvnode.core.model.record import KeyState
from kvnode.core.model.version import PURGE_PLACEHOLDER, ballot_ms
from kvnode.core.purge_plan import COMMIT_DELAY_MS, ripe_ms
from kvnode.server.replica.row_traits import is_expiring
from kvnode.server.storage.engine import Engine

_PREFIX: Final = "late/"
_CLEANED_TOGETHER: Final = 256


class LateCommits:
    """The time of each key's latest late commit. Its methods raise DamagedRow if a stored time is corrupt."""

    def __init__(self, engine: Engine, wall_ms: Callable[[], int], grace_ms: Callable[[bytes], int]) -> None:
        self._engine = engine
        self._wall_ms = wall_ms
        self._grace_ms = grace_ms
        self._unwritten: dict[str, int] = {}
        with closing(engine.scan_meta(_PREFIX)) as stored:
            self._has_any = next(stored, None) is not None

    def on_commit(self, key: bytes, key_state: KeyState) -> None:
        """Store the time of a commit that is late. Call this before the row is written, so that it comes first."""
        body = key_state.committed.body
        if not is_expiring(body) or body == PURGE_PLACEHOLDER:
            return
        now_ms = self._wall_ms()
        if now_ms > ballot_ms(key_state.committed_ballot) + COMMIT_DELAY_MS:
            grace_ms = self._grace_ms(key)
            if ripe_ms(key_state, grace_ms) < now_ms + grace_ms:
                mark("commit-is-late")
                self.note(key, now_ms)

    def note(self, key: bytes, now_ms: int) -> None:
        """Store the time of a late commit."""
        name = _name(key)
        self._has_any = True
        self._unwritten[name] = now_ms
        on_written = partial(self._on_written, name, now_ms)
        self._engine.put_meta(name, now_ms.to_bytes(8, "big"), sync=False, callback=on_written)

    def _on_written(self, name: str, time_ms: int) -> None:
        if self._unwritten.get(name) == time_ms:
            del self._unwritten[name]

    def time_ms(self, key: bytes) -> int:
        """Return the time of the key's latest late commit, or 0."""
        if not self._has_any:
            return 0
        name = _name(key)
        return self._unwritten.get(name) or int.from_bytes(self._engine.load_meta(name) or b"", "big")

    def forget(self, key: bytes) -> None:
        """Remove the time of a key that is being purged."""
        if self.time_ms(key):
            self._engine.remove_meta(_name(key), sync=False, callback=None)

    def clean_up(self, after: str, before_ms: int) -> str:
        """Remove the times before `before_ms` among a few names that follow `after`.

        Return the name after which to go on, or "" at the end.
        """
        with closing(self._engine.scan_meta(_PREFIX, after)) as stored:
            found = list(islice(stored, _CLEANED_TOGETHER))
        for name, value in found:
            if int.from_bytes(value, "big") < before_ms and name not in self._unwritten:
                self._engine.remove_meta(name, sync=False, callback=None)
        return found[-1][0] if found else ""


def _name(key: bytes) -> str:
    return _PREFIX + xxh3_128_hexdigest(key)
