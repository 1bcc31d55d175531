"""Sees every acceptor: what each has on disk, hence which proposals are chosen, and what may follow from that.

Decides: what must hold of the disks of all replicas together, at every moment, and of every answer at the moment in
which a client gets it.  Leaves to others: what clients may conclude from answers (`checkers`), and how the disks are
watched.

On every durable row: one record per ballot (R18); nothing is accepted below a promise (R9); what is committed is chosen
(R12); nothing durable falls back (R45); an eventual write names a chosen change as its base (R7), and no stamp is
issued twice (R3).  Along the chosen records of a key: versions rise (P1); what the request window knows is kept until
it may go (R23, R24); an operation has one outcome.  On every answer: what is acknowledged is chosen, or on W disks;
what is shown is no dead proposal (R6, R20).

It reads the encoded forms itself where a planted mistake could blind it.  Its costs are those of a dictionary per row.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvclient.wire.values import (
    BALLOT_BYTES,
    BODY_HEADER_BYTES,
    NO_BALLOT,
    NO_BASE_BALLOT,
    NO_VERSION,
    VERSION_BYTES,
    Ballot,
    Version,
)
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry, KeyState, Record
from kvnode.core.model.version import ballot_ms, ballot_text, version_base_ballot, version_text
from scripts.harness.simulator.tombstone_check import Graves
from scripts.harness.simulator.violation import broken

_WINDOW: Final = struct.Struct(">8sQQBQ28sQ8s")
_FORGOTTEN: Final = 0
_APPLIED: Final = 1
_FENCED: Final = 5
NO_FLOORS: Final[Mapping[bytes, Ballot]] = {}
_KEEP_AFTER_DEADLINE_MS: Final = 60_000
_MANY: Final = 1 << 16


class Outcome(NamedTuple):
    """What a request window knows of one operation."""

    mark: int
    result: int
    issued_ms: int
    deadline_ms: int
    version: Version

    def may_be_forgotten(self, ballot: Ballot, window: Remembered, kept_ms: int) -> bool:
        """Return whether a later round may have dropped this, and its window says so to whoever asks (R24)."""
        at_ms = ballot_ms(ballot)
        is_noted = self.deadline_ms <= window.forgot_until_ms
        is_crowded_out = self.issued_ms <= window.forgot_issued_ms
        return at_ms >= self.deadline_ms + kept_ms or (is_noted and (is_crowded_out or at_ms > self.deadline_ms))


class Needed(NamedTuple):
    """Who must accept a proposal for it to be chosen: so many of each of these sets of replicas (bits), in an epoch."""

    epoch: int
    sets: list[tuple[int, int]]

    def is_met(self, votes: int, sides: Mapping[int, int]) -> bool:
        """Return whether these votes choose it.  `sides` says which set alone counts since a joint ring has ended: the
        other one has no successor whom it could have told of anything."""
        side = sides.get(self.epoch)
        sets = self.sets if side is None else [self.sets[side] if self.sets[side][0] else self.sets[0]]
        return all((votes & members).bit_count() >= count for members, count in sets)


class Remembered(NamedTuple):
    """What an encoded window remembers, by session and sequence, and how far it has forgotten."""

    outcomes: dict[tuple[bytes, int], Outcome]
    forgot_until_ms: int = 0
    forgot_issued_ms: int = 0


def remembered(window: bytes) -> Remembered:
    """Return what an encoded window says."""
    outcomes, forgot = {}, (0, 0)
    if len(window) % _WINDOW.size:  # behind it stands what transactions keep there, and its length
        window = window[: -4 - int.from_bytes(window[-4:], "big")]
    for session, mark, sequence, result, deadline_ms, ballot, issued_ms, index in _WINDOW.iter_unpack(window):
        if result == _FORGOTTEN:
            forgot = deadline_ms, sequence
        else:
            version = Version(ballot + bytes(8) + index)
            outcomes[session, sequence] = Outcome(mark, result, issued_ms, deadline_ms, version)
    return Remembered(outcomes, *forgot)


@dataclass
class _Key:
    """What is known of one key."""

    records: dict[Ballot, Record] = field(default_factory=dict)
    """Every record that was accepted anywhere."""
    votes: dict[Ballot, int] = field(default_factory=dict)
    """For each ballot the replicas, as bits, that have accepted it durably at some moment."""
    ballots: list[Ballot] = field(default_factory=list)
    """The chosen ones, in order."""
    windows: dict[Ballot, Remembered] = field(default_factory=dict)
    """Of chosen records."""
    origins: dict[Ballot, tuple[Ballot, list[Version]]] = field(default_factory=dict)
    """Of each proposal the ballot of the record that it was made from, and the versions that it made."""
    outcomes: dict[tuple[bytes, int], tuple[int, Version]] = field(default_factory=dict)
    """How each operation ended, by any chosen record."""
    changes: set[Version] = field(default_factory=set)
    """Versions that chosen records have, or that were made on the way to them."""
    bases: set[Ballot] = field(default_factory=lambda: {NO_BASE_BALLOT})
    """Sballots of these versions."""
    entries: dict[Version, Entry] = field(default_factory=dict)
    """Every overlay entry that was ever durable anywhere."""
    holders: dict[Version, int] = field(default_factory=dict)
    """The replicas, as bits, on whose disks each of them was at some moment."""
    sent: set[bytes] = field(default_factory=set)
    """Stamp and node of every entry that reached a replica."""
    written: dict[bytes, Version] = field(default_factory=dict)
    """The version of each content that was written without consensus; clients write each once."""
    disks: dict[int, KeyState] = field(default_factory=dict)
    """What each replica has on disk."""
    shown: dict[int, Version] = field(default_factory=dict)
    """The greatest version that each replica has shown to an eventual read."""
    promises: dict[int, Ballot] = field(default_factory=dict)
    """The greatest promise that each replica has ever given."""
    needed: dict[Ballot, Needed] = field(default_factory=dict)
    left: set[int] = field(default_factory=set)
    """Replicas that have ever let the key go, because they did not own it any more."""

    def forget(self, replica: int) -> None:
        """Know nothing of a replica any more."""
        for known in (self.disks, self.shown, self.promises):
            known.pop(replica, None)  # type: ignore[attr-defined]


class Oracle:
    """The votes of all acceptors of one cluster, all of whose keys have the same accept quorum."""

    def __init__(
        self,
        q2: int,
        *,
        replicas: int = 0,
        now_ms: Callable[[], float] = lambda: 0.0,
        kept_ms: int = _KEEP_AFTER_DEADLINE_MS,
        grace_ms: int = 0,
    ) -> None:
        """`kept_ms`: how long outcomes are kept beyond their deadlines.  `replicas`, `grace_ms`: see `Graves`."""
        self._usual, self._kept_ms, self._now_ms = Needed(0, [(~0, q2)]), kept_ms, now_ms
        self.graves = Graves(replicas, grace_ms)
        self.on_last_copy: Callable[[int], None] = lambda replica: None
        """Hears when one replica alone still holds a tombstone that all others have removed."""
        self._keys: dict[bytes, _Key] = defaultdict(_Key)
        self._ballots: dict[Ballot, bytes] = {}
        self._stamps: dict[bytes, tuple[bytes, Entry]] = {}
        self.living: Callable[[bytes], int] = lambda key: _MANY
        """Returns how many owners a key has that are not declared dead: no write waits for those (R41)."""
        self._lost = 0
        """Replicas whose disks are gone for good, as bits."""
        self._sides: dict[int, int] = {}
        """By joint epoch that has ended: 0 if it was given up, 1 if the next ring stands."""

    # -- what disks say

    def on_durable(self, replica: int, key: bytes, image: KeyState, *, is_synced: bool = True) -> None:
        """Take a row that is on a replica's disk.  One that was written and not synced (a mark) may be lost again."""
        known = self._keys[key]
        if replica in known.left and image == EMPTY_KEY_STATE and not known.disks.get(replica, EMPTY_KEY_STATE).settled:
            known.forget(replica)
            return
        if is_synced:
            before = known.disks.get(replica, EMPTY_KEY_STATE)
            if before.settled and image.committed_ballot < before.committed_ballot and image != EMPTY_KEY_STATE:
                self.on_durable(
                    replica, key, EMPTY_KEY_STATE
                )  # the row's removal was replaced by a later row of its group
                before = EMPTY_KEY_STATE
            if image != EMPTY_KEY_STATE:
                self._check_kept(replica, key, before, image)
            self.graves.on_row(replica, key, _name(key), known.disks, image, self._now_ms())
            known.disks[replica] = image
        if image.accepted_ballot:
            self._check_promise(replica, key, known, image.accepted_ballot)
            self._vote(replica, key, known, image.accepted_ballot, image.accepted)
        if image.committed_ballot:
            self._check_commit(key, known, image)
        if image.overlay:
            self._take_entry(replica, key, known, image.overlay)

    def on_written(self, replica: int, key: bytes, image: KeyState) -> None:
        """Take a row that is written, and perhaps never synced: what it calls committed may be shown already (R6)."""
        if image.committed_ballot:
            known = self._keys[key]
            self._check_commit(key, known, image)
            self.graves.check_alive(replica, key, _name(key), known.disks.get(replica, EMPTY_KEY_STATE), image)

    def _check_commit(self, key: bytes, known: _Key, image: KeyState) -> None:
        if image.committed_ballot not in known.windows and not self._is_chosen_since(
            key, known, image.committed_ballot
        ):
            broken("committed and never chosen", f"{_name(key)}: {_record(image.committed)}")
        held = known.records[image.committed_ballot]
        if held != image.committed:
            broken("committed is not what was chosen", f"{_name(key)}: {_record(held)}, {_record(image.committed)}")

    def on_start(self, replica: int, restart_promise: Ballot, floors: Mapping[bytes, Ballot] = NO_FLOORS) -> None:
        """Check a starting replica: what it counts as promised covers every promise that it ever gave (R9, R11); for
        a key that it has purged, the floor of the partition does (R36)."""
        for key, known in self._keys.items():
            given, image = known.promises.get(replica, NO_BALLOT), known.disks.get(replica, EMPTY_KEY_STATE)
            floor = NO_BALLOT if image.accepted_ballot or image.committed_ballot else floors.get(key[:2], NO_BALLOT)
            if not (image.accepted_ballot or image.committed_ballot):
                self.graves.check_floor(replica, key, _name(key), NO_BALLOT, floor)
            if given > max(restart_promise, image.promised, floor):
                broken("a promise was forgotten", f"{_name(key)} at replica {replica}: {ballot_text(given)}")

    @staticmethod
    def _check_kept(replica: int, key: bytes, before: KeyState, after: KeyState) -> None:
        held = max(before.accepted_ballot, before.committed_ballot)
        if max(after.accepted_ballot, after.committed_ballot) < held or after.promised < before.promised:
            broken("a durable row fell back", f"{_name(key)} at replica {replica}, from {ballot_text(held)}")

    @staticmethod
    def _check_promise(replica: int, key: bytes, known: _Key, ballot: Ballot) -> None:
        promise = known.promises.get(replica, ballot)
        if ballot < promise and not known.votes.get(ballot, 0) >> replica & 1:
            text = f"{ballot_text(ballot)} at replica {replica}, which had promised {ballot_text(promise)}"
            broken("accepted below a promise", f"{_name(key)}: {text}")

    def _vote(self, replica: int, key: bytes, known: _Key, ballot: Ballot, record: Record) -> None:
        first = known.records.setdefault(ballot, record)
        if first is not record and first != record:
            broken(
                "two records with one ballot",
                f"{_name(key)}, {ballot_text(ballot)}: {_record(first)}, {_record(record)}",
            )
        if self._ballots.setdefault(ballot, key) != key:
            broken("a ballot was used for two keys", f"{ballot_text(ballot)}: {_name(key)}")
        votes = known.votes.get(ballot, 0)
        if votes >> replica & 1:
            return
        known.votes[ballot] = votes = votes | 1 << replica
        if ballot not in known.windows and known.needed.get(ballot, self._usual).is_met(votes, self._sides):
            self._choose(key, known, ballot, record)

    def _is_chosen_since(self, key: bytes, known: _Key, ballot: Ballot) -> bool:
        """Return whether a proposal counts as chosen since its joint ring has ended."""
        needed = known.needed.get(ballot, self._usual)
        if ballot not in known.records or not needed.is_met(known.votes.get(ballot, 0), self._sides):
            return False
        self._choose(key, known, ballot, known.records[ballot])
        return True

    def on_ring(self, joint: int, *, is_new: bool) -> None:
        """Hear that a joint ring has ended, and whether the next one stands."""
        self._sides[joint] = int(is_new)

    def _choose(self, key: bytes, known: _Key, ballot: Ballot, record: Record) -> None:
        known.windows[ballot] = window = remembered(record.window)
        at = bisect_left(known.ballots, ballot)
        insort(known.ballots, ballot)
        for one, other in ((at - 1, at), (at, at + 1)):
            if one >= 0 and other < len(known.ballots):
                self._check_successor(key, known, known.ballots[one], known.ballots[other])
        for operation, outcome in window.outcomes.items():
            if outcome.result == _FENCED:
                continue  # a later run may still be applied
            ended = known.outcomes.setdefault(operation, (outcome.result, outcome.version))
            if ended != (outcome.result, outcome.version):
                broken("an operation ended twice", f"{_name(key)}, {operation[0].hex()}/{operation[1]}")
            if outcome.result == _APPLIED:
                self._note(known, outcome.version)
        self._note(known, record.version)
        while ballot in known.origins:  # what was made on the way may be in no window any more (R24)
            ballot, versions = known.origins.pop(ballot)
            for version in versions:
                self._note(known, version)

    @staticmethod
    def _note(known: _Key, version: Version) -> None:
        known.changes.add(version)
        known.bases.add(version_base_ballot(version))

    def _check_successor(self, key: bytes, known: _Key, earlier: Ballot, later: Ballot) -> None:
        """Check a chosen record against the one chosen before it, unless that was purged between them."""
        if earlier <= self.graves.purged(key) < later:
            return
        below, above = known.records[earlier], known.records[later]
        if below.version > above.version:
            broken("a chosen record was passed over", f"{_name(key)}: {_record(above)} over {_record(below)}, unseen")
        if below.version == above.version and below.body != above.body:
            broken("one version names two values", f"{_name(key)}: {_record(below)}, {_record(above)}")
        if version_base_ballot(above.version) > later:
            broken("a version is younger than its ballot", f"{_name(key)}: {_record(above)}")
        kept = known.windows[later]
        marks: dict[bytes, int] = {}
        for (session, _), outcome in kept.outcomes.items():
            marks[session] = max(outcome.mark, marks.get(session, 0))
        for (session, sequence), outcome in known.windows[earlier].outcomes.items():
            if (session, sequence) in kept.outcomes or sequence < marks.get(session, 0):
                continue
            if not outcome.may_be_forgotten(later, kept, self._kept_ms):
                broken("a request window was lost", f"{_name(key)}: {session.hex()}/{sequence} at {ballot_text(later)}")

    def _take_entry(self, replica: int, key: bytes, known: _Key, entry: Entry) -> None:
        version = Version(entry[1:45])
        known.holders[version] = known.holders.get(version, 0) | 1 << replica
        first = known.entries.get(version)
        if first is not None:
            if first != entry:
                broken("two eventual writes with one version", f"{_name(key)}: {first[61:]!r:.80}, {entry[61:]!r:.80}")
            return
        known.entries[version] = entry
        content = entry[1 + BODY_HEADER_BYTES :]
        if content and known.written.setdefault(content, version) != version:
            broken("an eventual write was stamped twice", f"{_name(key)}: {content[1:41]!r}")
        if version_base_ballot(version) not in known.bases:
            broken("an eventual write is based on what was never chosen", f"{_name(key)}: {version_text(version)}")
        if self._stamps.setdefault(version[BALLOT_BYTES:], (key, entry)) != (key, entry):
            broken("a stamp was issued twice", f"{_name(key)}: {version_text(version)}")

    def on_entry(self, key: bytes, entry: Entry) -> None:
        """Take an eventual write that reaches a replica.  It may be folded though no disk ever holds it: a later one of
        the same group replaces it."""
        self._keys[key].sent.add(entry[1 + BALLOT_BYTES : 1 + VERSION_BYTES])

    def on_proposed(self, key: bytes, ballot: Ballot, base: Ballot, versions: list[Version], needed: Needed) -> None:
        """Take what a coordinator is about to propose: the versions that its round made of the record at `base`, and
        who must accept it."""
        self._keys[key].origins[ballot] = base, versions
        self._keys[key].needed[ballot] = needed

    def on_dropped(self, replica: int, key: bytes) -> None:
        """Hear that a replica owns a key no more, and forgets it."""
        self._keys[key].left.add(replica)
        self._keys[key].forget(replica)

    def on_disk_lost(self, replica: int) -> None:
        """Hear that a disk is gone for good."""
        self._lost |= 1 << replica
        for known in self._keys.values():
            known.forget(replica)

    def on_promised(self, replica: int, key: bytes, ballot: Ballot) -> None:
        """Take a promise that leaves a replica: it binds it for ever, whatever it forgets (R9)."""
        known = self._keys[key]
        known.promises[replica] = max(ballot, known.promises.get(replica, ballot))

    def on_accepted(self, replica: int, key: bytes, ballot: Ballot, record: Record) -> None:
        """Take an acknowledgement that leaves a replica.

        A row may have been replaced by a later one of its group: then the disk shows that something later was accepted
        in its place, or that the replica does not own the key any more, and the vote counts all the same.
        """
        known = self._keys[key]
        image = known.disks.get(replica, EMPTY_KEY_STATE)
        if max(image.accepted_ballot, image.committed_ballot) > ballot or replica in known.left:
            self._vote(replica, key, known, ballot, record)

    def promised(self, replica: int, key: bytes) -> Ballot:
        """Return the greatest promise for a key that has left a replica."""
        return self._keys[key].promises.get(replica, NO_BALLOT)

    def on_removed(self, replica: int, key: bytes, promised: Ballot, floor: Ballot) -> None:
        """Take the acknowledgement of a removal, with what had been promised before and the floor that stays."""
        self.graves.check_floor(replica, key, _name(key), promised, floor)
        left = [holder for holder, image in self._keys[key].disks.items() if image.committed_ballot]
        if len(left) == 1 and replica not in left:
            self.on_last_copy(left[0])

    def on_shown(self, replica: int, key: bytes, version: Version, *, is_vouched: bool) -> None:
        """Take what a replica shows to an eventual read: never less than before, in this life or an earlier one, unless
        it cannot vouch for it because no quorum answers (R65), or what was shown has been purged since (R38)."""
        known = self._keys[key]
        before = known.shown.get(replica, NO_VERSION)
        is_buried = self.graves.purged(key) or known.disks.get(replica, EMPTY_KEY_STATE).settled
        if version < before and is_vouched and not is_buried:
            text = f"{version_text(version)} after {version_text(before)}"
            broken("a replica shows less than it had shown", f"{_name(key)} at replica {replica}: {text}")
        known.shown[replica] = max(version, before)

    # -- what clients are told

    def answered_applied(self, key: bytes, version: Version) -> None:
        """Check the acknowledgement of a strong change: it is chosen (R16)."""
        known = self._keys[key]
        if version not in known.changes:
            for ballot in sorted(known.votes.keys() - known.windows.keys()):
                self._is_chosen_since(key, known, ballot)
        if version not in known.changes:
            broken("acknowledged and not chosen", f"{_name(key)}: {version_text(version)}")

    def answered_written(self, key: bytes, version: Version, copies: int) -> None:
        """Check the acknowledgement of an eventual write: W disks hold it or what supersedes it (R29)."""
        known = self._keys[key]
        if any(change >= version for change in known.changes):
            return
        holders = sum(
            max(Version(image.overlay[1:45]), image.committed.version) >= version for image in known.disks.values()
        )
        copies = min(copies, self.living(key))
        if holders + (known.holders.get(version, 0) & self._lost).bit_count() < copies:
            broken(
                "acknowledged and not durable", f"{_name(key)}: {version_text(version)} on {holders} of {copies} disks"
            )

    def answered_shown(self, key: bytes, version: Version, *, is_strong: bool | None) -> None:
        """Check what a read or a refusal shows: a chosen change, or an eventual write that was on a disk (R6, R20).  A
        watch may show either (`is_strong` is None).

        A round may fold a write, show that to one operation, and change it by the next: then something greater is
        chosen.
        """
        known = self._keys[key]
        if version in known.changes or (not is_strong and version in known.entries):
            return
        for ballot in sorted(known.votes.keys() - known.windows.keys()):
            self._is_chosen_since(key, known, ballot)
        if version in known.changes:
            return
        is_folded = version[BALLOT_BYTES:] in known.sent and any(change > version for change in known.changes)
        if is_strong is not False and is_folded:
            return
        broken(
            "a dirty read" if not is_strong else "a strong read of what is not chosen",
            f"{_name(key)}: {version_text(version)}",
        )

    # -- what tests and timelines ask

    def is_lost(self, key: bytes, version: Version, out: int) -> bool:
        """Return whether an eventual write was on no other disks, ever, than those of the replicas `out` (bits), which
        stay out, and was never folded: nothing is promised of it any more (protocol, section 3)."""
        known = self._keys[key]
        holders = known.holders.get(version, 0)
        is_folded = any(change[BALLOT_BYTES:] == version[BALLOT_BYTES:] for change in known.changes)
        return bool(holders) and not holders & ~out and not is_folded


def _name(key: bytes) -> str:
    return repr(key[2:].replace(b"\0", b"/").decode(errors="replace"))


def _record(record: Record) -> str:
    return f"{record.content[1:41]!r} ({version_text(record.version)})"
