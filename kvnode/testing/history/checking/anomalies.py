"""Finds the stale reads and lost updates of one key, whether or not its calls' levels allow them.

The calls must prove, by their times or by their versions, that one has missed another. Since a purge restarts a key's
versions (R8), two versions are compared only if the lower one was not written after the higher.

Source of the term "lost update": Berenson and others, "A Critique of ANSI SQL Isolation Levels" (1995), phenomenon P4.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import pairwise
from typing import Any, Final, NamedTuple

from kvnode.testing.checker.events import amount
from kvnode.testing.checker.keyed import ABSENT, NEVER_NS, returned_ns, value_after
from kvnode.testing.checker.operation import KEEP_TTL, Value
from kvnode.testing.checker.rules import Setup
from kvnode.testing.history.checking.origins import has_exact_version, shows_state
from kvnode.testing.history.checking.pairing import client_of, is_anonymous, reads_by_change
from kvnode.testing.history.checking.running import Running
from kvnode.testing.history.recording.merge import Call
from kvnode.testing.history.recording.values import plain

_PRESENT: Final = "(any value)"
_SUM: Final = "(any integer)"
"""The result of an increment whose outcome is unknown."""


class Kind(Enum):
    """What happened to the state that the call `Anomaly.missed` wrote or saw."""

    STALE = auto()
    """A later read returned an older state."""
    IGNORED = auto()
    """A later increment, update or condition was applied to an older state."""
    OUTRANKED = auto()
    """A write that had ended before it has the greater version."""
    OVERWRITTEN = auto()
    """A caller read an older state, and then changed the key without a condition."""


class Anomaly(NamedTuple):
    """The call `by` has missed or hidden the call `missed`. `basis` is the write that it read, or its caller's read."""

    kind: Kind
    missed: Call
    by: Call
    basis: Call | None = None
    may_be_reset: bool = False
    """Whether `by` may be independent of `basis`, a read through another client."""


def _greatest(timed: Iterable[tuple[float, Call]], rank: Callable[[Call], Any]) -> Running[Call]:
    return Running(timed, lambda one, other: max(one, other, key=rank))


def _began(call: Call) -> int:
    return call.operation.call_ns


def _ended(call: Call) -> int:
    return returned_ns(call.operation)


def _version(call: Call) -> bytes:
    """Return the exact version that a call left the key with, or nothing."""
    return (call.wrote or call.found) if call.operation.saw_etag else b""


def _value(call: Call) -> Value:
    return value_after(call.operation) if call.operation.may_change else call.operation.saw


def _is_older(version: bytes, other: bytes) -> bool:
    """Return whether `version` is known, and older than `other`."""
    return bool(version) and version < other


class Anomalies:
    """The search on one key. `calls` come from `origins.prepared`."""

    def __init__(self, calls: Sequence[Call], setup: Setup) -> None:
        self._calls = calls
        self._writes = [
            call for call in calls if call.is_recorded and call.operation.may_change and call.operation.is_ok
        ]
        self._by_etag = {call.operation.saw_etag: call for call in calls if call.operation.saw_etag}
        self._by_version = {call.wrote: call for call in self._writes if has_exact_version(call)}
        self._last_write = _greatest(((_ended(call), call) for call in self._writes), rank=_began)
        """Of the writes that have ended before a time, the one that began last."""
        self._newest = _greatest(((_ended(call), call) for call in calls if _version(call)), rank=_version)
        """Of the calls that have ended before a time, the one with the greatest version."""
        sources: dict[Value, list[tuple[float, Call]]] = defaultdict(list)
        for value, since_ns, call in _sources(calls, setup):
            sources[value].append((since_ns, call))
        self._sources = {value: _greatest(timed, rank=_ended) for value, timed in sources.items()}

    def find(self) -> list[Anomaly]:
        """Return each stale read, and each lost write once."""
        misses = {call: found for call in self._calls if (found := self._missed_by(call))}
        # Of several explanations for one lost write, the last one stays.
        lost = {each.missed: each for each in self._overwritten(misses)}
        lost |= {each.missed: each for each in misses.values() if each.kind is not Kind.STALE}
        lost |= {each.missed: each for each in self._outranked()}
        return [*(each for each in misses.values() if each.kind is Kind.STALE), *lost.values()]

    def _found(self, call: Call) -> tuple[list[Value], bytes]:
        """Return the states that a call may have found, and the version if it is known."""
        operation = call.operation
        if not operation.is_ok:
            return [], b""
        if shows_state(operation):
            return [operation.saw], call.found
        if operation.f == "incr" and isinstance(operation.saw, int):
            before = operation.saw - amount(operation)
            return [before] if before else [0, ABSENT], b""
        if named := self._by_etag.get(operation.etag or ""):
            return [_value(named)], _version(named)
        if operation.f in ("exists", "create"):
            return [_PRESENT if operation.saw else ABSENT], b""
        return [], b""

    def _source(self, values: Iterable[Value], at_ns: int) -> Call | None:
        """Return the write that ended last among those that may have left one of `values` by `at_ns`."""
        found = (self._sources[value].before(at_ns) for value in values if value in self._sources)
        return max(filter(None, found), key=_ended, default=None)

    def _missed_by(self, call: Call) -> Anomaly | None:
        """Return an anomaly if `call` has found a state that was already replaced when it began."""
        values, version = self._found(call)
        if not values:
            return None
        sums = [_SUM] if isinstance(values[0], int) else []
        source = self._by_version.get(version) or self._source([*values, *sums], _ended(call))
        missed = self._later_write(call, source) or self._newer_version(call, source)
        if missed is None:
            return None
        if plain(_value(missed)) in map(plain, values):  # the program cannot tell the two apart
            return None
        if source is not None and version == source.wrote and _is_older(missed.wrote, version):
            return Anomaly(Kind.OUTRANKED, missed, source, call)
        is_lost = call.operation.may_change and missed.operation.may_change
        return Anomaly(Kind.IGNORED if is_lost else Kind.STALE, missed, call, source)

    def _later_write(self, call: Call, source: Call | None) -> Call | None:
        """Return a write that ran wholly between `call` and the `source` of what it found.

        For example, a get at 5 s returns the value of a put that ended at 1 s. It has missed a put from 2 s to 3 s.
        """
        write = self._last_write.before(_began(call))
        if write is None or (source is not None and _ended(source) > _began(write)):
            return None
        return write

    def _newer_version(self, call: Call, source: Call | None) -> Call | None:
        """Return an earlier call that wrote or saw a newer version than `call` found, for writes that overlap."""
        newest = self._newest.before(_began(call))
        if newest is None:
            return None
        if source is not None and _began(source) > _ended(newest):  # a purge may have restarted the versions
            return None
        values, version = self._found(call)
        is_initial = values == [ABSENT] and source is None
        return newest if is_initial or _is_older(version, _version(newest)) else None

    def _outranked(self) -> Iterator[Anomaly]:
        """Yield the writes that lost to an earlier one, also if no call has read the result."""
        for write in self._writes:
            newest = self._newest.before(_began(write))
            if newest is None or not _is_older(write.wrote, _version(newest)):
                continue
            winner = self._by_version.get(_version(newest), newest)
            removal = self._source([ABSENT], _ended(write))
            may_be_purged = removal is not None and (_ended(removal) > _began(winner) or not winner.wrote)
            if not may_be_purged and plain(_value(winner)) != plain(_value(write)):
                yield Anomaly(Kind.OUTRANKED, write, winner)

    def _overwritten(self, misses: dict[Call, Anomaly]) -> Iterator[Anomaly]:
        """Yield the writes that came between a caller's read and its unconditional change."""
        ordered = sorted(self._writes, key=lambda call: (call.wrote, has_exact_version(call)))
        replaced = {later: earlier for earlier, later in pairwise(ordered) if earlier.wrote}
        reads = reads_by_change(self._calls)
        written_without_read = {
            _caller_and_value(call) for call in self._writes if _is_plain_put(call) and call not in reads
        }
        for change, read in reads.items():
            lost = replaced.get(change)
            if lost is None or _is_observer(read, lost, change):
                continue
            if _value(lost) is ABSENT and _value(change) is ABSENT:
                continue
            may_follow = _ended(lost) > _began(read) or read in misses
            if may_follow and _began(lost) < _ended(change) and self._is_unseen(lost, read):
                # A test often polls through a second client, and then resets the key. Two puts are still a race,
                # unless the caller also writes this value without having read the key.
                is_race = _is_plain_put(lost) and _caller_and_value(change) not in written_without_read
                may_be_reset = client_of(read) != client_of(change) and not is_race
                yield Anomaly(Kind.OVERWRITTEN, lost, change, read, may_be_reset)

    def _is_unseen(self, write: Call, read: Call) -> bool:
        """Return whether `read` would have returned something else after `write`."""
        if read.found:
            return write.wrote > read.found and plain(_value(write)) != plain(read.operation.saw)
        if read.operation.f == "exists" and read.operation.saw:
            return _value(write) is ABSENT
        removal = self._source([ABSENT], _ended(read))  # the write may have expired before the read
        return _value(write) is not ABSENT and (removal is None or _ended(removal) < _began(write))


def _is_plain_put(call: Call) -> bool:
    return call.operation.f == "write"


def _caller_and_value(write: Call) -> tuple[tuple[int, ...], str]:
    return write.callers, plain(_value(write))


def _is_observer(read: Call, lost: Call, change: Call) -> bool:
    """Return whether one caller made both writes, and only looked at the key through another client."""
    is_one_writer = lost.callers == change.callers and not is_anonymous(change)
    return is_one_writer and client_of(read) != client_of(change)


def _sources(calls: Sequence[Call], setup: Setup) -> Iterator[tuple[Value, float, Call]]:
    """Yield each state that a call may have left the key in, the earliest time of that state, and the call."""
    effective = [call for call in calls if call.operation.status != "fail" and call.operation.result]
    expiries = {
        call: _began(call) + call.operation.ttl_ms * 1e6 - setup.clock_error_s * 1e9
        for call in effective
        if call.operation.ttl_ms > 0
    }
    first_expiry_ns = min(expiries.values(), default=NEVER_NS)
    touched_ns = min((at_ns for call, at_ns in expiries.items() if call.operation.f == "touch"), default=NEVER_NS)
    for call in effective:
        operation = call.operation
        is_initially_absent = not call.is_recorded and operation.f == "delete"
        if not operation.may_change or is_initially_absent:
            continue
        value = _SUM if operation.f == "incr" and not operation.is_ok else value_after(operation)
        yield value, operation.call_ns, call
        if value is not ABSENT:
            yield _PRESENT, operation.call_ns, call
            inherits = operation.f == "incr" or operation.ttl_ms == KEEP_TTL
            expiry_ns = first_expiry_ns if inherits else min(expiries.get(call, NEVER_NS), touched_ns)
            yield ABSENT, operation.call_ns if setup.may_evict else max(operation.call_ns, expiry_ns), call
