"""Builders of ballots, records, entries and operations from small numbers: `ballot(3)` is above `ballot(2)`."""

from __future__ import annotations

from kvclient.wire.client_messages import ADD, CHECK_ABSENT, CHECK_ETAG, CHECK_NONE
from kvclient.wire.crdt import TAG_SET
from kvclient.wire.integers import INTEGER_MIN
from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, Version, body_pack
from kvnode.core.model.crdt import DELETES, CrdtOp, Origin, apply_op
from kvnode.core.model.dedup import DedupTable
from kvnode.core.model.edit import Edit
from kvnode.core.model.intents import Intent
from kvnode.core.model.operation import Operation
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, NO_RECORD, Entry, KeyState, Record, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.core.paxos.proposer import ReplicaState
from kvnode.core.paxos.register import Register

MS = 1_000_000
"""The time of `ballot(0)`. Each ballot number adds one HLC counter step."""
NODE = 7


def ballot(number: int, node: int = NODE, ms: int = MS) -> Ballot:
    return ballot_make((ms << 16) + number, node, 1, number)


def version(number: int, index: int = 0) -> Version:
    return version_strong(ballot(number), index)


def timestamp(number: int) -> int:
    return ((MS + 1) << 16) + number


def body(value: bytes, at: Version, expires_at_ms: int = 0) -> bytes:
    return body_pack(at, expires_at_ms, MS, b"\x00" + value if value else b"")


def record(number: int, value: bytes = b"v", expires_at_ms: int = 0, dedup_table: bytes = b"") -> Record:
    """Return the record written at `ballot(number)`. An empty value makes it a tombstone."""
    return Record(body(value, version(number), expires_at_ms), dedup_table)


def locked(unlocked: Record, pending: bytes) -> Record:
    """Return the record with a transaction's intent to write the body `pending`, or only to check the key if empty."""
    table = DedupTable()
    table.intent = Intent(b"t" * 8, 1, 1, 1, MS, MS + 5000, MS, b"digest", b"primary", pending)
    return Record(unlocked.body, table.encode())


def set_with(element: str, at: int, base: bytes = b"") -> bytes:
    """Return the body of the CRDT set `base` after a writer of its own has added `element` at `timestamp(at)`."""
    return apply_op(base, CrdtOp(TAG_SET, ADD, (element,)), Origin(writer=at, since=at, timestamp=timestamp(at)))


def without_elements(crdt_set: bytes) -> bytes:
    """Return the body of a CRDT set after a later delete."""
    return apply_op(crdt_set, DELETES[TAG_SET], Origin(writer=99, since=99, timestamp=timestamp(99)))


def eventual(base: int, at: int, node: int = NODE) -> Version:
    """Return the version of an eventual write with timestamp `at`, based on `ballot(base)`, or on no record if 0."""
    return version_eventual(ballot(base) if base else NO_BALLOT, timestamp(at), node)


def entry(base: int, at: int, value: bytes = b"e", *, absent: bool | None = None, expires_at_ms: int = 0) -> Entry:
    flag = not base if absent is None else absent
    return entry_make(body(value, eventual(base, at), expires_at_ms), absent=flag)


def key_state(
    accepted: int = 0,
    committed: int = 0,
    overlay: Entry = NO_ENTRY,
    *,
    value: bytes = b"v",
    settled: bool = False,
) -> KeyState:
    """Return a key state with the records written at the given ballot numbers; 0 means no record."""
    return EMPTY_KEY_STATE._replace(
        promised=ballot(accepted) if accepted else NO_BALLOT,  # An accept promises at least its own ballot.
        accepted_ballot=ballot(accepted) if accepted else NO_BALLOT,
        accepted=record(accepted, value) if accepted else NO_RECORD,
        committed_ballot=ballot(committed) if committed else NO_BALLOT,
        committed=record(committed, value) if committed else NO_RECORD,
        overlay=overlay,
        settled=settled,
    )


def holding(committed: Record, at: int = 3, proposed: Record = NO_RECORD) -> KeyState:
    """Return a key state that has `committed` at `ballot(at)`, and has accepted `proposed`, if given, at the next."""
    state = key_state(at + 1 if proposed.body else 0, at if committed.body else 0)
    return state._replace(committed=committed, accepted=proposed)


def promise(
    accepted: int = 0,
    committed: int = 0,
    overlay: Entry = NO_ENTRY,
    *,
    value: bytes = b"v",
    settled: bool = False,
) -> ReplicaState:
    made = key_state(accepted, committed, overlay, value=value, settled=settled)
    _, *visible = made
    return ReplicaState(*visible, NO_BALLOT)


def register(state: KeyState = EMPTY_KEY_STATE, promised: int = 0, floor: int = 0) -> Register:
    made = Register(state, ballot(promised) if promised else NO_BALLOT, ballot(floor) if floor else NO_BALLOT)
    made.invariants()
    return made


def operation(
    *steps: Edit,
    sequence: int = 1,
    attempt: int = 1,
    first_incomplete: int = 0,
    deadline_ms: int = MS + 5000,
    series: bytes = b"s" * 8,
) -> Operation:
    return Operation(steps, series, sequence, attempt, first_incomplete, MS, deadline_ms)


def put(value: bytes = b"new", expires_at_ms: int = 0) -> Edit:
    return Edit(CHECK_NONE, NO_VERSION, b"\x00" + value, expires_at_ms)


def create(value: bytes = b"new") -> Edit:
    return Edit(CHECK_ABSENT, NO_VERSION, b"\x00" + value, 0)


def cas(etag: Version, value: bytes = b"new") -> Edit:
    return Edit(CHECK_ETAG, etag, b"\x00" + value, 0)


def delete(etag: Version | None = None) -> Edit:
    return Edit(CHECK_NONE if etag is None else CHECK_ETAG, etag or NO_VERSION, b"", 0)


def add(amount: int, least: int = INTEGER_MIN, expires_at_ms: int = 0) -> Edit:
    return Edit(CHECK_NONE, NO_VERSION, b"", expires_at_ms, amount, least)
