"""The replica's rules for one key: promise, accept, commit, overlay.

Decides: R6-R13 and R30.  Leaves to others: when a change is durable and who is answered (`kvnode.replica.acceptor`),
and where the base of a round comes from (`proposer`).

A key has two parts.  The *register* (promised, accepted, committed) is an acceptor of CASPaxos: it refuses whatever a
greater promise forbids.  The *overlay* holds the latest eventual write and never touches a promise; it is shown while
it is newer than what is committed, and a strong operation folds it in.

`latest` is the state with every change applied; `durable` is the last durable one.  Only `durable` may appear in a
reply, for a value that was seen and then lost in a crash never was (R6).  A commit is the exception: it is chosen,
whatever this replica forgets, so it is applied to both at once.

Invariants: the promise never falls; accepted lies above committed; only `accept` creates accepted entries (R13).

Sources: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018), and the corrections listed in protocol
section 8.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final, NamedTuple

from kvclient.wire.values import ENTRY_CRDT, NO_BALLOT, Ballot, Version, body_version
from kvnode.core.model import crdt
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import (
    EMPTY_KEY_STATE,
    NO_ENTRY,
    NO_RECORD,
    Entry,
    KeyState,
    Record,
    entry_is_absent_based,
    entry_version,
)
from kvnode.core.model.version import ballot_ms, ballot_timestamp, entry_counts, entry_is_above, entry_visible

NO_HORIZON: Final = b"\xff" * 8


class InvariantViolation(Exception):
    """Something that the protocol excludes was seen: the process must stop at once, and nothing may catch this."""


class Verdict(IntEnum):
    """What a replica makes of a message.  Only DONE changes state; the others say why nothing did."""

    DONE = 0
    REPEAT = 1
    """It was done before: acknowledge once that is durable."""
    NACK = 2
    """A greater promise stands in the way."""
    UNSEEN = 3
    """The accept skipped the prepare and would pass over an overlay entry (R10)."""
    SKEW = 4
    """A prepare from a clock too far ahead (R5)."""
    UNKNOWN = 5
    """A commit of a proposal that this replica does not hold (R12)."""
    FLOOR = 6
    """A commit at or below the floor of an absent key (R12)."""
    SUPERSEDED = 7
    """An entry that is not visible over what is here: acknowledged, not stored (R29)."""
    MISMATCH = 8
    """A step of a purge met something else than the tombstone that it is about."""
    TOO_EARLY = 9
    """A step of a purge came before its time."""
    GONE = 10
    """A step of a purge met an absent key at or above its ballot: it was removed before."""


class Register:
    """One key at one replica.  Methods change `latest` (and `promised`) and return a verdict; they never wait."""

    __slots__ = ("digest", "durable", "floor", "latest", "pins", "promised")

    def __init__(self, image: KeyState, promised: Ballot, floor: Ballot = NO_BALLOT) -> None:
        self.latest = image
        self.durable = image
        self.promised = max(promised, image.promised)
        self.floor = floor
        self.digest = b""
        """Cache of `digest_of(durable)`; emptied whenever `durable` changes."""
        self.pins = 0
        """Rows of this key that are not yet durable; the cache keeps the register while there are any."""

    # -- what stands

    @property
    def is_absent(self) -> bool:
        """True if this replica holds neither an accepted nor a committed record."""
        return not (self.latest.accepted_ballot or self.latest.committed_ballot)

    @property
    def promise(self) -> Ballot:
        """The effective promise P of R6."""
        floor = self.floor if self.floor and self.is_absent else NO_BALLOT
        return max(self.promised, self.latest.committed_ballot, floor)  # `promised` is never below what is accepted

    # -- the register

    def prepare(self, ballot: Ballot, physical_ms: int, max_offset_ms: int) -> Verdict:
        """Promise to accept nothing below `ballot` (R9).  Never with equality: two rounds may not share a promise."""
        standing = self.promise
        if ballot <= standing:
            return Verdict.NACK
        if (
            ballot_ms(ballot) > physical_ms + max_offset_ms
            and ballot_timestamp(ballot) > ballot_timestamp(standing) + 1
        ):
            return Verdict.SKEW
        self.promised = ballot
        return Verdict.DONE

    def accept(
        self, ballot: Ballot, record: Record, base: Version, next_ballot: Ballot, horizon: bytes = NO_HORIZON
    ) -> Verdict:
        """Accept `record` and promise `next_ballot` (R10).  `base` is the version it was computed from if it came
        without a prepare (R19), else empty.  After DONE or REPEAT acknowledge only once the image is durable.

        `horizon` is the stamp, as bytes, up to which a *jump* of the promise is accepted: without it one coordinator
        whose clock is an hour ahead would poison the key for everybody, by a promise that no prepare was checked for
        (R5).  SKEW changes nothing; to accept with a smaller promise would break R19.
        """
        image = self.latest
        if ballot in (image.accepted_ballot, image.committed_ballot):
            return self._repeat(ballot, record)
        if ballot < self.promised or ballot <= image.committed_ballot:
            return Verdict.NACK
        if self.floor and ballot <= self.floor and self.is_absent:
            return Verdict.NACK
        if base and image.overlay and _is_unseen(image.overlay, record, base):
            return Verdict.UNSEEN
        if next_ballot > horizon and ballot_timestamp(next_ballot) > ballot_timestamp(ballot) + 1:
            return Verdict.SKEW
        self.promised = next_ballot
        self.latest = KeyState(
            next_ballot, ballot, record, image.committed_ballot, image.committed, image.overlay, False
        )
        return Verdict.DONE

    def _repeat(self, ballot: Ballot, record: Record) -> Verdict:
        image = self.latest
        held = image.accepted if ballot == image.accepted_ballot else image.committed
        if held != record:
            raise InvariantViolation(f"two records with one ballot {ballot.hex()}: {held!r:.200} and {record!r:.200}")
        return Verdict.REPEAT

    def commit(self, ballot: Ballot, record: Record) -> Verdict:
        """Mark the chosen `ballot` committed, and drop what it decides (R12).  `record` may be NO_RECORD if this
        replica holds the proposal.  Neither checks nor lowers the promise; need not be durable."""
        image = self.latest
        if ballot <= image.committed_ballot:
            return Verdict.REPEAT
        if self.floor and ballot <= self.floor and self.is_absent:
            return Verdict.FLOOR
        if ballot == image.accepted_ballot:
            if record is not NO_RECORD and record.body and record != image.accepted:
                raise InvariantViolation(f"the commit of {ballot.hex()} carries another record than was accepted")
            record = image.accepted
        elif not record.body:
            return Verdict.UNKNOWN
        durable = self.durable
        self.latest = _committed(image, ballot, record)
        self.durable = self.latest if durable is image else _committed(durable, ballot, record)
        self.digest = b""
        return Verdict.DONE

    # -- the overlay

    def store(self, entry: Entry) -> Verdict:
        """Keep an eventual write if it is newer than what is here (R29, R30); the promise has no say."""
        image = self.latest
        if entry[0] & ENTRY_CRDT:
            entry = crdt.merge_overlay(image.committed.body, image.overlay, entry)
        version, held = entry_version(entry), entry_version(image.overlay)
        if held == version:
            return Verdict.REPEAT
        if held > version or not entry_visible(entry, image.committed.version, image.settled):
            return Verdict.SUPERSEDED
        self.latest = KeyState(
            image.promised, image.accepted_ballot, image.accepted, image.committed_ballot, image.committed, entry,
            image.settled,
        )  # fmt: skip
        return Verdict.DONE

    # -- purge (R35); each step is for the tombstone committed at exactly `ballot`

    def anchor(self, ballot: Ballot, now_ms: int) -> Verdict:
        """Note since when all N have accepted the tombstone; its commit must have been done before (step 1)."""
        verdict = self._purgeable(ballot)
        if verdict is not Verdict.DONE:
            return verdict
        if self.latest.anchored_ms or self.latest.settled:
            return Verdict.REPEAT
        self.latest = self.latest._replace(anchored_ms=now_ms)
        return Verdict.DONE

    def settle(self, ballot: Ballot, now_ms: int, grace_ms: int) -> Verdict:
        """Mark the tombstone settled, no sooner than `grace_ms` after it was anchored here (step 2).  Durable before
        the acknowledgement."""
        verdict = self._purgeable(ballot)
        if verdict is not Verdict.DONE:
            return verdict
        image = self.latest
        if image.settled:
            return Verdict.REPEAT
        if not image.anchored_ms or now_ms < image.anchored_ms + grace_ms:
            return Verdict.TOO_EARLY
        self.latest = image._replace(settled=True, overlay=NO_ENTRY)  # one that is left does not count
        return Verdict.DONE

    def remove(self, ballot: Ballot, horizon: Ballot) -> Verdict:
        """Forget the tombstone once all N have settled it (step 3).  The floor rises above everything that was ever
        promised for the key, or the promise would be forgotten with it (R36, C11); it must be durable before the
        removal is.

        SOON above `horizon`: as a floor, a promise from a clock that was ahead would stop all new keys of the range.
        """
        verdict = self._purgeable(ballot)
        if verdict is not Verdict.DONE:
            return verdict
        if not self.latest.settled or self.latest.overlay:
            return Verdict.MISMATCH
        return self._raise_floor(ballot, horizon)

    def forget_promise(self, horizon: Ballot) -> Verdict:
        """Leave the promise of a key that has never been more than promised to the floor (R6)."""
        if not self.is_absent or self.latest.overlay or self.pins:
            return Verdict.MISMATCH
        return self._raise_floor(NO_BALLOT, horizon)

    def _raise_floor(self, ballot: Ballot, horizon: Ballot) -> Verdict:
        floor = max(self.floor, self.promised, ballot)
        if floor > horizon:
            return Verdict.TOO_EARLY
        self.floor = floor
        self.latest = EMPTY_KEY_STATE
        self.digest = b""
        return Verdict.DONE

    def _purgeable(self, ballot: Ballot) -> Verdict:
        """Return DONE if the key is the tombstone that is committed at `ballot` and nothing else: no proposal above it,
        no eventual write that counts over it, no outcome that a retry may still ask for (R23)."""
        image = self.latest
        if self.is_absent and self.floor >= ballot:
            return Verdict.GONE
        committed = image.committed
        if image.committed_ballot != ballot or image.accepted_ballot or committed.window or not committed.is_tombstone:
            return Verdict.MISMATCH
        overlay, version = image.overlay, committed.version
        if overlay and (entry_counts(overlay, version, image.settled) or entry_is_above(overlay, version)):
            return Verdict.MISMATCH
        return Verdict.DONE

    # -- what readers see

    def on_removed(self) -> None:
        """Note that a removal has become durable.  With rows of a new life on their way the settled tombstone is shown
        until one of them is there: to readers it is the same (R38)."""
        self.pins -= 1
        if not self.pins:
            self.durable = self.latest
        self.digest = b""

    def on_durable(self, image: KeyState) -> None:
        """Take `latest`, whose row has become durable, as the one to show, without losing a commit made since (R6).

        Call once per row put, in order, with `pins` counted up at the put.  With no row left on its way everything in
        `latest` is durable, or a commit.
        """
        self.pins -= 1
        if not self.pins:
            self.durable = self.latest
        elif image.committed_ballot < self.durable.committed_ballot and not self.durable.settled:
            self.durable = _committed(image, self.durable.committed_ballot, self.durable.committed)
        else:
            self.durable = image
        self.digest = b""

    def invariants(self) -> None:
        """Raise InvariantViolation if the key is in a state that no sequence of rules allows."""
        for image in (self.latest, self.durable):
            if image.accepted_ballot and image.accepted_ballot <= image.committed_ballot:
                raise InvariantViolation("an accepted entry was kept at or below the committed ballot (R12)")
            if bool(image.accepted_ballot) != bool(image.accepted.body):
                raise InvariantViolation("an accepted ballot without its record, or the reverse")
            if bool(image.committed_ballot) != bool(image.committed.body):
                raise InvariantViolation("a committed ballot without its record, or the reverse")
            if image.overlay and not (
                entry_is_absent_based(image.overlay)
                or entry_visible(image.overlay, image.committed.version, image.settled)
            ):
                raise InvariantViolation("an overlay entry is kept that the committed record hides (R30)")
        if self.durable.committed_ballot > self.latest.committed_ballot and not self.durable.settled:
            raise InvariantViolation("a commit is shown that the image does not have")
        if max(self.latest.promised, self.latest.accepted_ballot) > self.promised:
            raise InvariantViolation("the promise fell")


def _is_unseen(overlay: Entry, record: Record, base: Version) -> bool:
    """Return whether an accept without a prepare passes over an entry (R10): a later one than its base has or, where
    values merge, one with an operation that its record lacks."""
    if overlay[0] & ENTRY_CRDT:
        return bool(crdt.merge_overlay(record.body, overlay))
    return entry_version(overlay) > base


def _committed(image: KeyState, ballot: Ballot, record: Record) -> KeyState:
    keeps = image.accepted_ballot > ballot
    overlay = image.overlay and remaining_overlay(record.body, image.overlay)
    return KeyState(
        image.promised,
        image.accepted_ballot if keeps else NO_BALLOT,
        image.accepted if keeps else NO_RECORD,
        ballot,
        record,
        overlay,
        False,
    )


def remaining_overlay(record: bytes, overlay: Entry) -> Entry:
    """Return what is left of an overlay once a record's body is committed: none if that supersedes it, or has all of it
    (R30)."""
    if overlay[0] & ENTRY_CRDT:
        return crdt.merge_overlay(record, overlay)
    return overlay if entry_visible(overlay, body_version(record), False) else NO_ENTRY


def visible_body(image: KeyState) -> bytes:
    """Return the body that a replica shows for an image: overlay or committed (R8); empty if there is neither."""
    overlay = image.overlay
    if overlay and entry_visible(overlay, image.committed.version, image.settled):
        return overlay[1:]
    return image.committed.body


# -- digests: what a fast read asks of the other replicas (R20)

_ACCEPTED: Final = 1
_COMMITTED: Final = 2
_OVERLAY: Final = 4
_SETTLED: Final = 8
_FLOOR: Final = 16
_ENTRY_SHIFT: Final = 5
"""Above these stand the two flags of the overlay entry."""
_HELD: Final = 128


class Digest(NamedTuple):
    """Every ballot, version, mark, flag and floor of one replica that R20 tests; no values."""

    accepted_ballot: Ballot
    accepted_version: Version
    committed_ballot: Ballot
    committed_version: Version
    overlay_version: Version
    floor: Ballot
    overlay_flags: int
    is_settled: bool
    is_locked: bool
    """A transaction is about to change the greatest record (R56)."""

    @property
    def greatest(self) -> Ballot:
        """The greatest ballot that the replica holds a record of."""
        return max(self.accepted_ballot, self.committed_ballot)


def make_digest(image: KeyState, floor: Ballot) -> bytes:
    """Return the digest of an image; the first byte says which parts follow, so a quiet key needs 73 bytes."""
    flags, parts = 0, []
    if image.accepted_ballot:
        flags |= _ACCEPTED
        parts += [image.accepted_ballot, image.accepted.version]
    if image.committed_ballot:
        flags |= _COMMITTED | (_SETTLED if image.settled else 0)
        parts += [image.committed_ballot, image.committed.version]
    if image.overlay:
        flags |= _OVERLAY | image.overlay[0] << _ENTRY_SHIFT
        parts.append(entry_version(image.overlay))
    if floor and not flags & (_ACCEPTED | _COMMITTED):
        flags |= _FLOOR
        parts.append(floor)
    if has_write_intent(image):
        flags |= _HELD
    return bytes([flags]) + b"".join(parts)


_PLAIN: Final = frozenset({_ACCEPTED, _COMMITTED, _ACCEPTED | _COMMITTED})


def digests_agree(home: bytes, other: bytes) -> bool:
    """Return whether two digests settle a read of two replies, without parsing them (R20).

    True if `home` says "committed, and nothing else", and the other's greatest ballot is the same, with no overlay and
    no floor: then one reply marks the greatest ballot committed.  (An accepted ballot stands first in a digest, and
    lies above the committed one.)  4 times as fast as `FastRead`, which a property test holds it against.
    """
    return home[0] == _COMMITTED and other[0] in _PLAIN and other[1:29] == home[1:29]


def digest_parse(encoded: bytes) -> Digest:
    """Return the parts of a digest.  Raises ValueError for anything else."""
    if not encoded:
        raise ValueError("an empty digest")
    flags, at = encoded[0], 1
    sizes = (28, 44) * 2 + (44, 28)
    bits = (_ACCEPTED, _ACCEPTED, _COMMITTED, _COMMITTED, _OVERLAY, _FLOOR)
    fields: list[Any] = []
    for size, bit in zip(sizes, bits, strict=True):
        width = size if flags & bit else 0
        fields.append(encoded[at : at + width])
        at += width
    if at != len(encoded) or (flags & _HELD and not flags & (_ACCEPTED | _COMMITTED)):
        raise ValueError(f"a digest of {len(encoded)} bytes, where its flags {flags:#x} say {at}")
    fields += [flags >> _ENTRY_SHIFT & 3, bool(flags & _SETTLED), bool(flags & _HELD)]
    return Digest(*fields)
