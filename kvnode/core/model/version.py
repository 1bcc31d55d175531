"""Ballots (R5), versions (R7), and the rules for comparing an eventual write with a Paxos value (R8, R15).

Ballots order Paxos rounds, and versions order values. They are not interchangeable: a round that changes no value gives
an old version a high ballot, so selecting the current value by version could revive an abandoned proposal
(counterexample M4a).

A version has three fields. For a strong write, they are its ballot, 0, and its index within the round. For an eventual
write, they are the ballot of the strong write that it builds on (the *base ballot*), a hybrid logical clock (HLC)
timestamp, and the writer's id.

A replica stores a key's latest eventual write, the *overlay entry*, beside its Paxos state. The entry *counts* if the
next round must merge it into the current value (R15). It is *visible* if eventual reads return it instead of the
committed value (R8). `kvclient.wire.values` defines the byte layout.
"""

from __future__ import annotations

import struct
from typing import Final

from librt.strings import BytesWriter

from kvclient.wire.values import (
    BALLOT_BYTES,
    BODY_HEADER_BYTES,
    ENTRY_CRDT,
    NO_BASE_BALLOT,
    TOMBSTONE,
    VERSION_BYTES,
    Ballot,
    Version,
    body_pack,
)
from kvnode.core.model.hlc import TIMESTAMP_MAX, WRITER_LOCAL_BITS
from kvnode.core.model.record import Entry
from kvnode.core.model.unsigned import read_u64, write_u64

_BALLOT: Final = struct.Struct(">QQIQ")
_TAIL: Final = struct.Struct(">QQ")
_FIRST_BYTE_MAX: Final = TIMESTAMP_MAX >> 56
_SUCCESSOR_STEP: Final = 1 << WRITER_LOCAL_BITS
_INITIAL_PREFIX: Final = bytes(BALLOT_BYTES + 2)
"""No base ballot, and a timestamp below 2^48. Nodes admit only issue times below 2^47."""


def ballot_make(timestamp: int, node_id: int, incarnation: int, number: int) -> Ballot:
    """Return a ballot. Ballots compare by the four arguments, in this order (R5)."""
    return Ballot(_BALLOT.pack(timestamp, node_id, incarnation, number))


def is_ballot(ballot: bytes) -> bool:
    """Return whether `ballot` has the right size and a timestamp in the valid range.

    The range is limited so that every valid ballot can be exceeded by a higher one.
    """
    return len(ballot) == BALLOT_BYTES and ballot[0] <= _FIRST_BYTE_MAX


def is_body(body: bytes, at: int = 0) -> bool:
    """Return whether `body` holds a well-formed encoded value at offset `at`.

    The value must have a complete header, and the timestamps in its version must be in the valid range.
    """
    return len(body) >= at + BODY_HEADER_BYTES and body[at] | body[at + BALLOT_BYTES] <= _FIRST_BYTE_MAX


def ballot_timestamp(ballot: Ballot) -> int:
    """Return the HLC timestamp of a ballot, or 0 for NO_BALLOT."""
    return read_u64(ballot, 0) if ballot else 0


def ballot_node_id(ballot: Ballot) -> int:
    """Return the id of the node that issued a ballot, or 0 for NO_BALLOT."""
    return read_u64(ballot, 8) if ballot else 0


def ballot_ms(ballot: Ballot) -> int:
    """Return the time of a ballot in Unix milliseconds, or 0 for NO_BALLOT (R24, R63)."""
    return ballot_timestamp(ballot) >> 16


def ballot_text(ballot: Ballot) -> str:
    """Format a ballot as "milliseconds.counter@node/incarnation#number", or "-" for NO_BALLOT.

    A ballot from `ballot_greatest_at` belongs to no node, so it is formatted as "up to milliseconds.counter".
    """
    if not ballot:
        return "-"
    timestamp, node_id, incarnation, number = _BALLOT.unpack(ballot)
    if ballot == ballot_greatest_at(timestamp):
        return f"up to {timestamp >> 16}.{timestamp & 0xFFFF}"
    return f"{timestamp >> 16}.{timestamp & 0xFFFF}@{node_id:016x}/{incarnation}#{number}"


def ballot_greatest_at(timestamp: int) -> Ballot:
    """Return the greatest possible ballot with the given hybrid logical clock timestamp.

    A promise of this ballot implies a promise of every ballot up to that time (R11).
    """
    return Ballot(timestamp.to_bytes(8, "big") + b"\xff" * (BALLOT_BYTES - 8))


def ballot_before(ballot: Ballot) -> Ballot:
    """Return the greatest ballot below `ballot`, which a node must have issued."""
    return Ballot((int.from_bytes(ballot, "big") - 1).to_bytes(BALLOT_BYTES, "big"))


class BallotIssuer:
    """Issues the ballots of one node incarnation. A counter makes each ballot unique regardless of the clock (R5)."""

    __slots__ = ("_issuer", "_number")

    def __init__(self, node_id: int, incarnation: int) -> None:
        self._issuer = ballot_make(timestamp=0, node_id=node_id, incarnation=incarnation, number=0)[8:20]
        """The node id and the node's start count (incarnation), encoded as the 12 bytes that each ballot contains."""
        self._number = 0

    def issue(self, timestamp: int, seen: Ballot) -> Ballot:
        """Return a new ballot that is greater than the ballot `seen`.

        The new ballot has the HLC timestamp `timestamp`, or the timestamp of `seen` plus one if that is greater.
        """
        ballot = self._next(max(timestamp, ballot_timestamp(seen) + 1))
        assert ballot > seen
        return ballot

    def follow(self, ballot: Ballot) -> Ballot:
        """Return a new ballot just above `ballot`. `ballot` must come from this issuer.

        A proposer sends the new ballot with its Accept, and the replicas promise it. The proposer's next round can then
        skip its prepare phase (R16, R19).
        """
        return self._next(ballot_timestamp(ballot))

    def _next(self, timestamp: int) -> Ballot:
        self._number += 1
        writer = BytesWriter()
        write_u64(writer, timestamp)
        writer.write(self._issuer)
        write_u64(writer, self._number)
        return Ballot(writer.getvalue())


def _version(base_ballot: Ballot, timestamp: int, origin: int) -> Version:
    writer = BytesWriter()
    writer.write(base_ballot)
    write_u64(writer, timestamp)
    write_u64(writer, origin)
    return Version(writer.getvalue())


def version_strong(ballot: Ballot, index: int) -> Version:
    """Return the version of a strong write that has the position `index` in the Paxos round with `ballot` (R7)."""
    return _version(ballot, 0, index)


def version_eventual(base_ballot: Ballot, timestamp: int, writer: int) -> Version:
    """Return the version of an eventual write (R7).

    `base_ballot` is the ballot of the strong write that the eventual write builds on. `timestamp` and `writer` come
    from the writing node's hybrid logical clock.
    """
    return _version(base_ballot or NO_BASE_BALLOT, timestamp, writer)


def version_successor(version: Version) -> Version:
    """Return the version just above `version`. A value gets this version when it expires or its TTL changes (R109).

    The result keeps the ballot and the timestamp. Every later write therefore supersedes it, even a write that the
    Paxos round has not seen.

    The function adds `_SUCCESSOR_STEP` to the version's last field, which holds a writer id or an index within a Paxos
    round. The step is large so that the result cannot collide with another write's version. A small step could produce
    a real index, or the writer id that the node will have after a restart.
    """
    return Version((int.from_bytes(version, "big") + _SUCCESSOR_STEP).to_bytes(VERSION_BYTES, "big"))


def version_initial(issued_ms: int) -> Version:
    """Return a version for the first value of an absent key that is below the version of every other write (R205).

    The write's issue time distinguishes it from the versions that the key had before a purge. Read as an HLC timestamp,
    that number lies in early 1970.
    """
    return _version(NO_BASE_BALLOT, issued_ms, 0)


def version_supersedes_nothing(version: Version) -> bool:
    """Return whether `version` is absent, comes from `version_initial`, or is a successor of such a version."""
    return not version or version.startswith(_INITIAL_PREFIX)


def version_fold(base: Version, entry: Version) -> Version:
    """Return the version of a key's Paxos value after an eventual write is merged into it (R7).

    `base` is the version of the Paxos value, and `entry` is the version of the eventual write. Every version starts
    with a ballot. The result is a copy of `entry` that starts with the greater of the two ballots.

    The ballot in `entry` is the greater one only if the write was made on top of a tombstone that is now purged. The
    result must keep that ballot, because other replicas' copies of the write would otherwise outrank the merged value
    forever.
    """
    return Version(max(base[:BALLOT_BYTES] or NO_BASE_BALLOT, entry[:BALLOT_BYTES]) + entry[BALLOT_BYTES:])


ABSENT_VERSION: Final = Version(bytes(VERSION_BYTES))
"""The all-zero version, which marks a placeholder tombstone.

A key that does not exist gets a placeholder when it needs a record to hold its deduplication table. The placeholder
supersedes nothing, so an eventual write to the absent key still applies.
"""

PURGE_PLACEHOLDER: Final = body_pack(ABSENT_VERSION, expires_at_ms=0, created_at_ms=0, content=TOMBSTONE)
"""The body of a placeholder that has replaced a settled tombstone (R38). Any other placeholder has a creation time.

A lagging replica may still hold that tombstone unsettled, so the key's next version must be above the tombstone's.
"""


def version_is_absent(version: Version) -> bool:
    """Return whether `version` is empty or ABSENT_VERSION, which means that the key never had a strong write."""
    return not version or version == ABSENT_VERSION


def version_base_ballot(version: Version) -> Ballot:
    """Return the ballot field of `version`.

    For a strong write, this is the write's own ballot. For an eventual write, it is the ballot of the strong write that
    the eventual write builds on.
    """
    return Ballot(version[:BALLOT_BYTES])


def version_timestamp(version: Version) -> int:
    """Return the hybrid logical clock timestamp in `version`.

    Only the version of an eventual write has a timestamp. The result is 0 for a strong write or an empty version.
    """
    return read_u64(version, BALLOT_BYTES) if len(version) >= VERSION_BYTES else 0


def entry_timestamp(entry: Entry) -> int:
    """Return the hybrid logical clock timestamp of a stored eventual write, or 0 if `entry` is empty."""
    return read_u64(entry, 1 + BALLOT_BYTES) if entry else 0


def version_origin(version: Version) -> bytes:
    """Return a version's last 8 bytes: an eventual write's writer id, or a strong write's index within its round."""
    return version[-8:]


def version_is_from(version: Version, node_id: int) -> bool:
    """Return whether the node with `node_id` issued `version`, which must not be empty."""
    issuer = read_u64(version, VERSION_BYTES - 8) if version_timestamp(version) else read_u64(version, 8)
    return issuer >> WRITER_LOCAL_BITS == node_id >> WRITER_LOCAL_BITS


def version_text(version: Version) -> str:
    """Format a version for display, or return "-" if it is empty."""
    if len(version) != VERSION_BYTES:
        return "-"
    timestamp, last = _TAIL.unpack(version[BALLOT_BYTES:])
    base_ballot = version_base_ballot(version)
    base = "no strong change" if base_ballot == NO_BASE_BALLOT else ballot_text(base_ballot)
    return f"{base} + {last}" if timestamp == 0 else f"{base} + {timestamp >> 16}.{timestamp & 0xFFFF}@{last:016x}"


def entry_counts(entry: Entry, base: Version, base_is_absent: bool) -> bool:
    """Return whether a Paxos round must merge the eventual write `entry` into the key's current value (R15).

    `base` is the version of that value, or empty if there is none. `base_is_absent` is true if the key does not exist,
    or has only a tombstone that is ready to be purged.

    The write is merged if it was made on top of exactly that state and has a later version. A CRDT write is always
    merged, because its version does not show which operations it contains (R87).
    """
    if entry[0] and (base_is_absent or entry[0] & ENTRY_CRDT):
        return True
    version = entry[1 : 1 + VERSION_BYTES]
    if not base:  # the entry may be based on a purged record that only eventual writes had changed
        return base_is_absent and version.startswith(NO_BASE_BALLOT)
    return version[:BALLOT_BYTES] == base[:BALLOT_BYTES] and version > base


def entry_is_above(entry: Entry, base: Version) -> bool:
    """Return whether the eventual write `entry` builds on a strong write that is newer than the version `base` (R15).

    `base` is the version of the key's value as the caller knows it, or empty if there is none. True means that this
    value is outdated, or that the newer strong write has been purged. The result is meaningful only if `entry` cannot
    be merged into that value, so check `entry_counts` first.
    """
    return entry[1 : 1 + BALLOT_BYTES] > (base[:BALLOT_BYTES] or NO_BASE_BALLOT)


def entry_visible(entry: Entry, committed: Version, committed_is_settled: bool) -> bool:
    """Return whether eventual reads see an eventual write (overlay entry) instead of the committed record (R8).

    `committed` is the record's version, or empty if there is no record. A settled (ready to purge) tombstone counts as
    no record, because the key may have been recreated with smaller versions (R38).
    """
    if not committed or committed_is_settled:
        return len(entry) > 1
    return entry[1 : 1 + VERSION_BYTES] > committed
