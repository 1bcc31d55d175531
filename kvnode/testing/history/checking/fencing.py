"""Finds the writes that a holder made after it had lost its lock, and that nothing fenced.

A history does not show whether a program has compared fencing tokens, so the result decides. Suppose that the holder of
token 1 loses the lock, and then writes a key without `lease=`. A plain put is unfenced. A conditional write is unfenced
only if it changes a key that the holder of token 2 has already written, which a comparison is meant to prevent.

Limit: a holder that compares the tokens, and notes its rejection in such a key, is listed too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator

from kvclient.wire.values import parse_etag
from kvnode.testing.checker.operation import ANY_ETAG
from kvnode.testing.history.recording.merge import Call, Recording, call_of
from kvnode.testing.history.recording.records import Entry, Hold, plain_client, shown


def unfenced_writes(recording: Recording, matters: Callable[[str], bool]) -> Iterator[tuple[Hold, Call]]:
    """Yield each hold whose caller began an unfenced write after the loss, with the first on a key that matters."""
    lost = [hold for hold in recording.holds if hold.until_ns < min(hold.left_ns, recording.end_ns)]
    if not lost:
        return
    writes = _Writes(recording)
    for hold in lost:
        for write in writes.in_block(hold, after_ns=hold.until_ns):
            if matters(write.name) and writes.is_unfenced(write, hold):
                yield hold, call_of(write, shown(write.name))
                break


class _Writes:
    """The program's acknowledged writes, and the holders that made them."""

    def __init__(self, recording: Recording) -> None:
        entries = recording.entries
        writes = list(filter(_is_acknowledged_write, entries))
        self._guarded = {entry.transaction for entry in entries if entry.transaction and _may_check_token(entry)}
        """The transactions with a condition. A token in one key guards all keys of its transaction."""
        self._seen = {(entry.name, entry.found, entry.saw) for entry in entries if entry.found}
        self._by_caller: dict[int, list[Entry]] = defaultdict(list)
        for write in writes:
            for caller in write.origin.callers:
                self._by_caller[caller].append(write)
        self._holds: dict[int, list[Hold]] = defaultdict(list)
        """For the number of each write, the holds in whose blocks it began."""
        for hold in recording.holds:
            for write in self.in_block(hold, after_ns=hold.granted_ns):
                self._holds[write.number].append(hold)
        self._first_writes: dict[tuple[str, str], dict[int, Entry]] = defaultdict(dict)
        """For each lock and key, the first write under each token."""
        for write in writes:
            if write.f != "touch" and not self._keeps_value(write):
                for lock, token in self._tokens(write).items():
                    self._first_writes[lock, write.name].setdefault(token, write)

    def in_block(self, hold: Hold, *, after_ns: int) -> list[Entry]:
        """Return the writes that the caller of `hold` began between `after_ns` and its release of the lock."""
        own = self._by_caller[hold.origin.callers[0]]
        first = bisect_right(own, after_ns, key=lambda write: write.call_ns)
        beyond = bisect_right(own, hold.left_ns, key=lambda write: write.call_ns)
        return own[first:beyond]

    def is_unfenced(self, write: Entry, lost: Hold) -> bool:
        """Return whether a write in the block of a lost lock had neither `lease=` nor a working check of the token."""
        if write.lease == (lost.name, lost.token):
            return False
        if not _may_check_token(write) and write.transaction not in self._guarded:
            return True
        is_of_another_holder = self._tokens(write).get(lost.name) != lost.token
        if is_of_another_holder or self._keeps_value(write):
            return False
        first_writes = self._first_writes[lost.name, write.name]
        return any(token > lost.token and _precedes(first, write) for token, first in first_writes.items())

    def _tokens(self, write: Entry) -> dict[str, int]:
        """Return the token of each lock under which a write was made."""
        # One task of a test may play two holders in nested blocks. The client then decides, or else the inner block.
        client = plain_client(write.client)
        holds = sorted(self._holds[write.number], key=lambda hold: plain_client(hold.client) == client)
        tokens = {hold.name: hold.token for hold in holds}
        if write.lease is not None:
            lock, token = write.lease
            tokens[lock] = token
        return tokens

    def _keeps_value(self, write: Entry) -> bool:
        """Return whether a write has stored what it found, as a check does that rejects the token without an error."""
        if write.f == "update":
            return write.value == write.saw
        return write.etag is not None and (write.name, parse_etag(write.etag), write.value) in self._seen


def _is_acknowledged_write(entry: Entry) -> bool:
    return entry.status == "ok" and entry.result and entry.f not in ("read", "exists") and not entry.origin.is_lock


def _precedes(one: Entry, other: Entry) -> bool:
    """Return whether one acknowledged write of a key took effect before another."""
    assert one.ended_ns is not None
    assert other.ended_ns is not None
    overlaps = one.call_ns <= other.ended_ns and other.call_ns <= one.ended_ns
    if overlaps:
        return bool(one.wrote) and one.wrote < other.wrote
    return one.call_ns < other.call_ns  # a purge between them may have restarted the versions


def _may_check_token(entry: Entry) -> bool:
    """Return whether a call takes effect only on a state that the program has seen, and so could have rejected."""
    has_unrecorded_steps = entry.excluded is not None and entry.excluded.name == "steps"
    return entry.f in ("update", "create", "exists") or entry.etag not in (None, ANY_ETAG) or has_unrecorded_steps
