"""Check the promises of the default level, and name the reason for every acknowledged write that does not survive.

The other checkers let an eventual write take effect late or never. This one accepts only the losses and stale reads
that R109 to R114 and R185 allow. The simulator, chaos runs and the upgrade test share it, together with
`scripts.harness.promise_workload`.

Some promises depend on what a replica holds or on which replicas a client reaches. The checker derives both from the
times of the outages. Where those do not settle the question, as under overlapping faults, it accepts the call.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final, NamedTuple

from kvclient.ops.read_check import STRONG_READ_S
from kvclient.wire.values import BALLOT_BYTES, NO_BASE_BALLOT, Version
from scripts.harness.checkers.lifetimes import across_purges
from scripts.harness.checkers.promise_history import BOUND_S, DEPENDENT, ONE_COPY, Call, Conditions, Kind, Outage
from scripts.harness.checkers.promise_states import KeyStates, State
from scripts.harness.checkers.single_writer import INVALID

# The checks. The first six are those of R109 to R113.
HOUSEKEEPING: Final = "expiry or touch loses a write"
PROGRAM_ORDER: Final = "write loses to a version that its client had seen"
OWN_WRITE_UNSEEN: Final = "call ignores its client's earlier write"
FINAL_DELETE: Final = "strong delete is not final"
READ_GOES_BACK: Final = "client's read goes back"
CATCHING_UP: Final = "node is used before it has caught up"
OVERDUE: Final = "call misses a write that a current replica has held for ten seconds"
MAJORITY_ORDER: Final = "write to a majority loses to an earlier one"
MAJORITY_READ: Final = "read of a majority misses an earlier write"
UNLISTED: Final = "write is lost without a listed reason"
UNAVAILABLE: Final = "eventual call fails with two nodes down"

# What can become of an acknowledged write (R114)
SURVIVED: Final = "survived"
LATER: Final = "replaced by a later write"
EXPIRED: Final = "expired"
EVICTED: Final = "evicted"
OVERLAP: Final = "lost to an overlapping write"
UNKNOWN_EARLIER: Final = "lost to an earlier write that its replica and client did not know"
WRONG_CLOCK: Final = "lost to another client's earlier write by its timestamp"
UNSEEN: Final = "lost to an incr, kept TTL or condition that did not see it"
LOST_COPY: Final = "lost with its only copy"
WRITE_RESULTS: Final = (SURVIVED, LATER, EXPIRED, EVICTED, OVERLAP, UNKNOWN_EARLIER, WRONG_CLOCK, UNSEEN, LOST_COPY)


class Breach(NamedTuple):
    """A broken promise."""

    check: str
    call: Call
    """The write that was lost, or the call whose result was wrong."""
    reason: str
    others: tuple[Call, ...] = ()
    """The calls that `reason` refers to."""

    def __str__(self) -> str:
        return f"[{self.call}] {self.reason.format(*(f'[{other}]' for other in self.others))}"

    @property
    def evidence(self) -> list[Call]:
        """All calls involved, in the order in which they began."""
        return sorted((self.call, *self.others), key=lambda call: call.began_s)


@dataclass
class PromiseReport:
    """The result of checking one run."""

    breaches: list[Breach] = field(default_factory=list)
    write_results: Counter[str] = field(default_factory=Counter)
    """The number of acknowledged writes for each of `WRITE_RESULTS`. A `touch` is not counted."""


def check_promises(calls: Iterable[Call], conditions: Conditions) -> PromiseReport:
    """Check the calls of one run. The writes of a key without a final read get no result."""
    by_key: dict[str, list[Call]] = defaultdict(list)
    for call in calls:
        by_key[call.key].append(call)
    report = PromiseReport()
    originals: dict[int, Call] = {}

    def original(call: Call) -> Call:
        return originals.get(id(call), call)

    of_copies = replace(conditions, is_lost=lambda write: conditions.is_lost(original(write)))
    for key, of_key in by_key.items():
        copies = across_purges(of_key, purges) if (purges := conditions.purges.get(key)) else of_key
        originals = dict(zip(map(id, copies), of_key, strict=True))
        checker = _KeyChecker(KeyStates(copies, of_copies), of_copies)
        for check, call, reason, others in checker.breaches():
            report.breaches.append(Breach(check, original(call), reason, tuple(map(original, others))))
        report.write_results.update(checker.write_results())
    return report


def describe_write_results(write_results: Mapping[str, int]) -> str:
    """Return the counts of `WRITE_RESULTS` as a sentence."""
    counts = ", ".join(f"{write_results[result]} {result}" for result in WRITE_RESULTS if write_results.get(result))
    return f"{sum(write_results.values())} acknowledged writes{': ' if counts else ''}{counts}"


class _KeyChecker:
    """Checks the calls on one key."""

    def __init__(self, key: KeyStates, conditions: Conditions) -> None:
        self._key, self._conditions = key, conditions
        self._writes = key.writes

    def breaches(self) -> Iterator[Breach]:
        """Yield every breach of a promise."""
        yield from self._lost_to_expiry()
        yield from self._lost_to_touch()
        for call in self._key.calls:
            if call.is_invalid:
                yield Breach(INVALID, call, "has valid arguments")
            elif call.outcome in ("not applied", "unknown"):
                yield from self._failure(call)
            elif call.f in DEPENDENT or (call.f == "get" and call.level == "strong"):
                yield from self._dependent_call(call)
            elif call.f == "get":
                yield from self._read(call)
            elif call.f == "delete" and call.is_strong:
                yield from self._strong_delete(call)
            else:
                yield from self._write(call)
        yield from self._vanished()

    # -- housekeeping

    def _lost_to_expiry(self) -> Iterator[Breach]:
        """Find values that became absent although nothing deleted or evicted them and their own TTL was not over."""
        key = self._key
        for below, state in zip([None, *key.states], key.states, strict=False):
            is_expiry = state.value is None and state.writer is None
            lost, reader = below if is_expiry else state, state.absent_to
            if reader is None or lost is None or lost.value is None or lost.writer is None:
                continue
            if key.has_expired(lost, reader.ended_s) or self._conditions.is_lost(lost.writer):
                continue
            at_s = reader.ended_s
            if not (is_expiry and (key.may_be_removed_unseen(at_s) or key.is_eviction(lost, state, at_s))):
                yield Breach(HOUSEKEEPING, lost.writer, "was neither deleted nor due to expire, but {}", (reader,))

    def _lost_to_touch(self) -> Iterator[Breach]:
        """Find values that have two versions with an acknowledged write between them."""
        origins: dict[int, State] = {}
        for state in self._key.states:
            if state.value is not None and (origin := origins.setdefault(state.value, state)) is not state:
                for write in self._writes:
                    if origin.version < write.version < state.version:
                        reason = f"was replaced by the older value {state.value}, at the version of {{}}"
                        yield Breach(HOUSEKEEPING, write, reason, (state.first,))

    # -- writes

    def _write(self, write: Call) -> Iterator[Breach]:
        """Check that a put or an eventual delete is ordered after the writes that had ended before it began."""
        if not write.version:
            return
        if (seen := self._key.received_before(write)) is not None and seen.received > write.version:
            yield Breach(PROGRAM_ORDER, write, "is ordered before the result of {}", (seen,))
            return
        for earlier in self._earlier_above(write, write.version):
            if self._conditions.must_follow(write, earlier):
                yield Breach(MAJORITY_ORDER, write, "is ordered before {}, which had been acknowledged", (earlier,))
            elif write.is_strong or self._is_everywhere(earlier, write):
                yield Breach(UNLISTED, write, "is ordered before {}, which its replica must have had", (earlier,))
            elif self._is_backlog(earlier, write):
                yield Breach(CATCHING_UP, write, "is ordered before {}, which was made during an outage", (earlier,))
            elif self._is_overdue(earlier, write):
                yield Breach(OVERDUE, write, "is ordered before {}", (earlier,))

    def _earlier_above(self, call: Call, version: Version) -> list[Call]:
        """Return the writes above `version` that were acknowledged before `call` began, unless they were lost."""
        earlier = [write for write in self._writes if write.ended_s < call.began_s and write.version > version]
        return [write for write in earlier if not self._conditions.is_lost(write)]

    def _strong_delete(self, delete: Call) -> Iterator[Breach]:
        """Check that no value that was written before an unconditional strong delete is ordered after it."""
        if any(outage.kind is Kind.FULL_DISK for outage in self._conditions.during(delete.began_s, delete.ended_s)):
            return  # the delete may have written no tombstone (R68)
        for state in self._key.states:
            writer = state.writer
            if state.version > delete.version and writer and writer.value and self._done_s(state) < delete.began_s:
                yield Breach(FINAL_DELETE, delete, "is ordered before {}", (writer,))

    def _done_s(self, state: State) -> float:
        """Return the time from which the write that created `state` was no longer on its way."""
        writer, conditions = state.writer, self._conditions
        assert writer is not None
        assert writer.value is not None
        if writer.is_strong:  # until its deadline, a coordinator may propose it again
            is_timed = state.first.ended_s < conditions.clocks_wrong_s
            return min(state.first.ended_s, writer.deadline_s if is_timed else inf)
        return min(state.first.ended_s, conditions.stored_s.get(writer.value, inf))

    def _vanished(self) -> Iterator[Breach]:
        """Find acknowledged writes that the key's final version is below."""
        final = self._key.final
        for write in self._writes:
            if final is not None and write.version > final and not self._conditions.is_lost(write):
                reader = next(call for call in self._key.calls if call.is_final)
                yield Breach(UNLISTED, write, "is newer than the final state: {}", (reader,))

    # -- calls that depend on the key's state

    def _dependent_call(self, call: Call) -> Iterator[Breach]:
        """Check that an increment, a touch, a pop, a condition or a strong read saw its client's last write."""
        own = [write for write in self._writes if write.client == call.client and write.ended_s < call.began_s]
        last = max(own, key=lambda write: write.version, default=None)
        if last is None or not last.version or not self._has_missed(call, last):
            return
        if call.ended_s - call.began_s >= STRONG_READ_S and self._conditions.during(call.began_s, call.ended_s):
            return  # the client has waited as long as it does for the node that has the write (R111)
        if not self._may_be_out_of_reach(self._key.by_version[last.version], call, (Kind.SLOW,)):
            yield Breach(OWN_WRITE_UNSEEN, call, "acted on a state before {}", (last,))

    def _has_missed(self, call: Call, write: Call) -> bool:
        """Return whether `call` certainly acted on a state below that of `write`."""
        found, key = call.found, self._key
        if found is None:
            return bool(call.version) and call.version < write.version
        if found.version is not None:
            return found.version < write.version
        before = [state for state in key.states if state.version < call.version]
        if found.value is not None:
            versions = [state.version for state in before if state.value == found.value]
            return bool(versions) and min(versions) < write.version
        if key.may_be_removed_unseen(call.ended_s) or self._conditions.may_evict(write.began_s, call.ended_s):
            return False
        later = [state for state in before if state.version >= write.version]
        return not any(state.value is None or key.has_expired(state, call.ended_s) for state in later)

    # -- reads

    def _read(self, read: Call) -> Iterator[Breach]:
        """Check an eventual read against its client's results, earlier majority writes and an outage's backlog."""
        if read.is_strong or read.found is None or (version := read.found.version) is None:
            return
        if (seen := self._key.received_before(read)) is not None and seen.received > version:
            state = self._key.by_version.get(seen.received) or State(seen.received, seen, seen)
            if not self._may_be_out_of_reach(state, read, (Kind.SLOW, Kind.CUT_OFF)):
                yield Breach(READ_GOES_BACK, read, "is older than the result of {}", (seen,))
                return
        for earlier in self._earlier_above(read, version):
            if self._conditions.copies(read) > 1 and self._conditions.must_follow(read, earlier):
                yield Breach(MAJORITY_READ, read, "is older than {}, which had been acknowledged", (earlier,))
                return
            if self._is_backlog(earlier, read):
                yield Breach(CATCHING_UP, read, "is older than {}, which was made during an outage", (earlier,))
                return
            if self._is_overdue(earlier, read):
                yield Breach(OVERDUE, read, "is older than {}", (earlier,))
                return

    # -- availability

    def _failure(self, call: Call) -> Iterator[Breach]:
        """Check a call that failed: with two of three nodes down, one that needs only one replica must not."""
        conditions = self._conditions
        outages = conditions.during(call.began_s, call.ended_s)
        if call.level not in ONE_COPY or [outage.kind for outage in outages] != [Kind.TWO_DOWN]:
            return
        outage = outages[0]
        # A write without retries is lost if it goes to a dead node that its client still takes for alive.
        noticed_s = outage.began_s + (conditions.detect_s if call.level == "once" else conditions.spread_s)
        if noticed_s < call.began_s < outage.ended_s and not self._may_lack_base(call, outage):
            yield Breach(UNAVAILABLE, call, "needs only one replica")

    def _may_lack_base(self, write: Call, outage: Outage) -> bool:
        """Return whether `write` was rejected, and its replica may lack a strong write that its client saw (R7)."""
        seen = self._key.received_before(write)
        if write.f == "get" or write.outcome != "not applied" or seen is None:
            return False
        base = seen.received[:BALLOT_BYTES]
        if base == NO_BASE_BALLOT:
            return False
        known_s = next(call.ended_s for call in self._key.calls if call.received[:BALLOT_BYTES] == base)
        conditions = self._conditions
        return known_s + conditions.spread_s > outage.began_s or bool(conditions.during(known_s, outage.began_s))

    # -- what the replicas hold

    def _is_everywhere(self, write: Call, call: Call) -> bool:
        """Return whether every replica must have had `write` when `call` began."""
        spread_s = write.ended_s + (0.0 if write.level == "all" else self._conditions.spread_s)
        outages = self._conditions.during(write.began_s, call.ended_s)
        if not outages:
            return spread_s < call.began_s
        if len(outages) > 1 or outages[0].kind not in (Kind.UNREACHABLE, Kind.CUT_OFF, Kind.SLOW):
            return False
        return spread_s < min(call.began_s, outages[0].began_s) or max(spread_s, outages[0].recovered_s) < call.began_s

    def _is_backlog(self, write: Call, call: Call) -> bool:
        """Return whether `write` was made while one node was known to be away, and `call` ended after its return."""
        conditions = self._conditions
        outages = conditions.during(write.began_s, call.ended_s)
        if len(outages) != 1 or (outage := outages[0]).kind not in (Kind.UNREACHABLE, Kind.CUT_OFF):
            return False
        is_during = outage.began_s + conditions.detect_s < write.began_s and write.ended_s < outage.ended_s
        return is_during and write.ended_s + conditions.spread_s < call.began_s and outage.ended_s < call.ended_s

    def _is_overdue(self, write: Call, call: Call) -> bool:
        """Return whether a reachable, current replica had held `write` for `BOUND_S` when `call` began (R185)."""
        kinds = [outage.kind for outage in self._conditions.during(write.began_s, call.ended_s)]
        is_beside_outage = kinds in ([Kind.UNREACHABLE], [Kind.CUT_OFF], [Kind.SLOW]) and write.level not in ONE_COPY
        is_held = is_beside_outage or kinds in ([], [Kind.FULL_DISK])
        return (write.ended_s if is_held else self._conditions.held_s(write)) + BOUND_S < call.began_s

    def _may_be_out_of_reach(self, state: State, call: Call, harmless: tuple[Kind, ...]) -> bool:
        """Return whether `call` may have reached no replica with `state`. It reaches all in a `harmless` outage."""
        conditions, writer = self._conditions, state.writer
        if writer is not None and conditions.is_lost(writer):
            return True
        outages = conditions.during(min(state.first.began_s, call.began_s), call.ended_s)
        if len(outages) > 1 or any(each.kind not in (Kind.UNREACHABLE, Kind.CUT_OFF, Kind.SLOW) for each in outages):
            return bool(conditions.during(call.began_s, call.ended_s))
        if not outages or (outage := outages[0]).kind in harmless or call.began_s > outage.recovered_s:
            return False
        if writer is not None and writer.outcome == "applied" and writer.level not in ONE_COPY:
            return False
        # The only copy is on the affected node if that node took the write and had no time to pass it on.
        last_s = outage.began_s + (conditions.spread_s if outage.kind is Kind.UNREACHABLE else conditions.detect_s)
        return outage.began_s < state.first.ended_s + conditions.spread_s and (not writer or writer.began_s < last_s)

    # -- the results of writes

    def write_results(self) -> Iterator[str]:
        """Yield the result of each acknowledged write. The result is meaningful only if there is no breach."""
        if self._key.final is not None:
            yield from (self._result(write, self._key.final) for write in self._writes if write.version)

    def _result(self, write: Call, final: Version) -> str:
        if write.version > final:
            return LOST_COPY
        if earlier := self._earlier_above(write, write.version):
            is_by_time = all(each.version[:BALLOT_BYTES] == write.version[:BALLOT_BYTES] for each in earlier)
            return WRONG_CLOCK if is_by_time else UNKNOWN_EARLIER
        own = self._key.by_version[write.version]
        for state in self._key.states:
            if not write.version <= state.version <= final:
                continue
            if state is not own and state.writer is not None and state.writer is not write:
                return self._result_by(own, write, state.writer)
            if state.value not in (None, write.value):
                return OVERLAP
            if write.value is not None and state.absent_to is not None:
                return self._result_if_absent(own, write, state.absent_to) or OVERLAP
        return SURVIVED

    def _result_by(self, state: State, write: Call, successor: Call) -> str:
        """Return the result of `write`, whose `state` was replaced by `successor`."""
        if (found := successor.found) is not None and found.value != write.value:
            return (found.value is None and self._result_if_absent(state, write, successor)) or UNSEEN
        return LATER if write.ended_s < successor.began_s else OVERLAP

    def _result_if_absent(self, state: State, write: Call, finder: Call) -> str:
        """Return EXPIRED or EVICTED if that explains why `finder` found no value after `write`, and otherwise ""."""
        if self._key.has_expired(state, finder.ended_s):
            return EXPIRED
        return EVICTED if self._conditions.may_evict(write.began_s, finder.ended_s) else ""
