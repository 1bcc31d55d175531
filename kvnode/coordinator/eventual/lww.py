"""Eventual writes and reads: R and W replicas, last write wins, and never over a strong write that it had not seen.

Decides: the version of an eventual write (R7, R29), how many acknowledgements and replies are enough (R27, R31), and
the repair of replicas that were behind.  Leaves to others: the overlay's rules (`core.register`), strong reads
(`strong`), the wire.

A write is stamped once, at an owner, and never again (R25): sent twice under two stamps it would be two writes (C2).
Its base is a *chosen* change: an undecided proposal for the key is given a moment to be committed first, and a stamp or
token that a client brings counts once its base is known to be chosen (R7).
"""

from __future__ import annotations

from collections.abc import Generator
from functools import partial, reduce
from typing import Any, Final

from kvclient.wire import messages as m
from kvclient.wire.values import (
    BODY_HEADER_BYTES,
    NO_BALLOT,
    NO_BASE_BALLOT,
    NO_VERSION,
    VERSION_BYTES,
    Version,
    body_expires_ms,
    body_is_absent,
    body_pack,
    body_version,
)
from kvnode.cluster.rpc import EXPIRED, LOST, MOVED_S, UNSENT, Rpc, RpcTable, Steps
from kvnode.cluster.validation import parse_promise, spread_version, to_key_state
from kvnode.cluster.view import Placement
from kvnode.coordinator.eventual.watches import Watches
from kvnode.coordinator.hints.handoff import Hints
from kvnode.coordinator.request import Request
from kvnode.coordinator.strong.commits import Commits
from kvnode.coordinator.strong.recovery import Recovery
from kvnode.coordinator.strong.rounds import Strong
from kvnode.core.model.crdt import is_crdt, join, make_overlay_entry
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.hlc import HybridClock, is_plausible, timestamp_to_ms
from kvnode.core.model.operation import read_operation
from kvnode.core.model.record import NO_RECORD, Entry, KeyState, entry_is_absent_based, entry_make, entry_version
from kvnode.core.model.version import version_base_ballot, version_eventual, version_is_absent, version_timestamp
from kvnode.core.paxos.proposer import ReplicaState
from kvnode.core.paxos.quorum_read import local_read_obstacle
from kvnode.core.paxos.register import visible_body
from kvnode.metrics import Statistics
from kvnode.replica.disk_space import DiskSpace
from kvnode.replica.register_cache import Registers, held_bytes
from kvnode.runtime import Runtime

_UNDECIDED_WAIT_S: Final = 0.05
"""What a write waits for the news of an undecided proposal before the others are asked (R7)."""
_UNDECIDED_STEP_S: Final = 0.005
_KNOWN_S: Final = 1.0
"""What a watch waits for the news of what became of a proposal of an earlier life (R65)."""
_REFUSALS: Final = ("clock-skew", "overloaded")
_STATES_BYTES_MAX: Final = 64 << 20
"""What reads of several replicas may hold together of those that have answered, while the others have not."""


class EventualWrite:
    """What a client wants written, before it has its version."""

    __slots__ = ("content", "deadline_s", "key", "placement", "request", "token", "ttl_ms", "w")

    def __init__(
        self, request: Request, key: bytes, placement: Placement, deadline_s: float, w: int, token: Version
    ) -> None:
        self.request = request
        self.key = key
        self.placement = placement
        self.deadline_s = deadline_s
        self.w = w
        self.token = token
        self.content = b""
        self.ttl_ms = 0

    def entry(self, version: Version, *, is_absent: bool) -> Entry:
        """Return the entry that replicas keep."""
        created_ms = timestamp_to_ms(version_timestamp(version))
        expires_ms = created_ms + self.ttl_ms if self.ttl_ms and self.content else 0
        return entry_make(body_pack(version, expires_ms, created_ms, self.content), absent=is_absent)


class Eventual:
    """The eventual operations of a coordinator."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        disk: DiskSpace,
        stamps: HybridClock,
        commits: Commits,
        strong: Strong,
        decisions: Recovery,
        hints: Hints,
        statistics: Statistics,
        runtime: Runtime,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._local_only = (self._peers.view.local,)
        self._registers = registers
        self._disk = disk
        self._stamps = stamps
        self._commits = commits
        self._strong = strong
        self._decisions = decisions
        self._hints = hints
        self._statistics = statistics
        self._clock = runtime.clock
        self.watches = Watches(registers, runtime.timers)
        self._states_bytes = 0

    # -- writes

    def write(self, write: EventualWrite, stamp: bytes) -> None:
        """Send a write to all owners; answered after W of them have it on disk (R29).  `stamp` is the one that it was
        given before, or empty."""
        rpc = self._rpcs.begin(write.request)
        rpc.run(self._write(rpc, write, stamp))

    def stamp(self, write: EventualWrite) -> None:
        """Answer with the stamp that a write would get, and send nothing (R25)."""
        if write.placement.voters.includes_at_least(self._peers.up, 1) and self._is_clear(write.key, write.token):
            self._tell_stamp(write)
            return
        rpc = self._rpcs.begin(write.request)
        rpc.run(self._stamp_later(rpc, write))

    def _stamp_later(self, rpc: Rpc, write: EventualWrite) -> Steps:
        if (yield from self._clear_the_way(rpc, write)):
            self._tell_stamp(write)

    def _tell_stamp(self, write: EventualWrite) -> None:
        version, is_absent = self._stamp(write, self._registers.get(write.key).latest)
        write.request.reply(m.TimestampReply(write.request.number, bytes([is_absent]) + version))

    def _write(self, rpc: Rpc, write: EventualWrite, stamp: bytes) -> Steps:
        """An eventual write from its stamp to its answer."""
        request, placement, peers = write.request, write.placement, self._peers
        if not self._can_reach(rpc, write):
            return
        if stamp:
            version, is_absent = Version(stamp[1 : 1 + VERSION_BYTES]), bool(stamp[0] & 1)
            if not (yield from self._is_acceptable(rpc, write, version)):
                return
        else:
            if not self._is_clear(write.key, write.token) and not (yield from self._clear_the_way(rpc, write)):
                return
            version, is_absent = self._stamp(write, self._registers.get(write.key).latest)
        if placement.epoch != peers.view.epoch and not self._can_reach(rpc, write):
            return
        key, placement, entry = write.key, write.placement, write.entry(version, is_absent=is_absent)
        request.may_have_effect = True
        self._hints.on_send(key, placement.members)
        if write.w > 1 or self._disk.is_write_stalled:  # who knows that he will refuse asks the others for their word
            yield from self._gather_acks(rpc, write, version, entry, "")
            return
        # This node's word is enough, and who asks here next sees the write: the others get it and do not answer
        may_be_kept = peers.send(placement.others, m.Entry(0, placement.epoch, key, entry)) != 0
        rpc.send(self._local_only, write.deadline_s, m.Entry, key, entry)
        _, answer = yield
        if isinstance(answer, m.Written):
            request.reply(m.Applied(request.number, version, answer.superseded))
        elif isinstance(answer, m.Refused):
            yield from self._gather_acks(rpc, write, version, entry, answer.code, may_be_kept)
        else:
            request.leave_unknown()

    def _gather_acks(
        self,
        rpc: Rpc,
        write: EventualWrite,
        version: Version,
        entry: Entry,
        refusal: str,
        may_be_kept: bool = False,
    ) -> Steps:
        """Answer once W owners have an entry, this node among them unless it has refused.

        `refusal`: the code with which it has, or "".  `may_be_kept`: others were sent the entry before, and do not
        answer for it.  If too few are left who go by the ring of the write, the same entry goes to the owners by the
        present one (R40).
        """
        request, home, w = write.request, self._peers.view.local_bit, max(1, write.w)
        left = write.placement.members & ~(home if refusal else 0)
        kept = superseded = 0
        has_moved = False
        rpc.send(
            write.placement.others if refusal else write.placement.owners, write.deadline_s, m.Entry, write.key, entry
        )
        while left:
            index, answer = yield
            left &= ~(1 << index)
            if isinstance(answer, m.Written):
                kept |= 1 << index
                superseded |= answer.superseded
            elif rpc.has_moved(answer) or (
                answer is UNSENT and write.placement.voters.lacks_only_joining(self._peers.up)
            ):
                has_moved, may_be_kept = True, may_be_kept or answer is LOST
                self._hints.note(write.key, 1 << index)
            elif answer is LOST or answer is EXPIRED:
                may_be_kept = True
            elif answer is not UNSENT:
                refusal = answer.code if isinstance(answer, m.Refused) else "overloaded"
            voters = write.placement.voters
            if voters.includes_at_least(kept, w) and (not left & home or answer is EXPIRED):
                request.reply(m.Applied(request.number, version, superseded))
                return
            if (
                has_moved
                and not voters.includes_at_least(kept | left, w)
                and self._clock.monotonic_s() < write.deadline_s
            ):
                yield MOVED_S
                placement = write.placement = rpc.place(write.key)
                may_be_kept = may_be_kept or kept > 0
                left, kept, has_moved = placement.members, 0, False
                rpc.send(placement.owners, write.deadline_s, m.Entry, write.key, entry)
                continue
            if answer is EXPIRED or (not voters.includes_at_least(kept | left, w) and (kept or may_be_kept)):
                request.leave_unknown()
                return
        request.fail(refusal if refusal in _REFUSALS else "quorum-unreachable")  # nobody has it

    # -- stamps

    def _is_clear(self, key: bytes, token: Version) -> bool:
        """Return whether a write may be stamped now: its base is a chosen change, known here, and no transaction is
        about to replace it (R7, R56)."""
        register = self._registers.get(key)
        latest = register.latest
        return not (
            latest.accepted_ballot
            or register.needs_recovery
            or _is_unconfirmed(token, latest)
            or has_write_intent(latest)
        )

    def _clear_the_way(self, rpc: Rpc, write: EventualWrite) -> Generator[Any, Any, bool]:
        """Wait until a write may be stamped; False if its request has ended."""
        key, request = write.key, write.request
        if not self._can_reach(rpc, write):
            return False
        yield from self._until_decided(rpc, write)
        if request.is_open and has_write_intent(self._registers.get(key).latest):
            yield from self._strong.until_free(rpc, key, write.deadline_s)
        if request.is_open and _is_unconfirmed(write.token, self._registers.get(key).latest):
            yield from self._read_strongly(rpc, write)
            if _is_unconfirmed(write.token, self._registers.get(key).latest):
                write.token = NO_VERSION  # not a chosen change of this cluster: never a base
        return request.is_open and self._can_reach(rpc, write)

    def _can_reach(self, rpc: Rpc, write: EventualWrite) -> bool:
        """Return whether W owners are there, by the present ring; if not, nothing was sent, and the request is answered
        (R67)."""
        if write.placement.epoch != self._peers.view.epoch:
            write.placement = rpc.place(write.key)
        is_possible = write.placement.is_local and write.placement.voters.includes_at_least(
            self._peers.up, max(1, write.w)
        )
        if not is_possible:
            write.request.fail("quorum-unreachable")
        return is_possible

    def _stamp(self, write: EventualWrite, image: KeyState) -> tuple[Version, bool]:
        """Return the version of a write over what is here, and whether that is "no such key"."""
        committed, overlay = image.committed.version, image.overlay
        base, is_absent = committed, version_is_absent(committed) or image.settled
        held = entry_version(overlay)
        if version_base_ballot(held) > (version_base_ballot(committed) or NO_BASE_BALLOT):
            base, is_absent = held, entry_is_absent_based(overlay)  # the overlay has seen a later chosen change
        above = max(map(version_timestamp, (held, write.token, committed, image.accepted.version)))
        stamp = self._stamps.issue(self._clock.wall_ms(), above)
        return version_eventual(version_base_ballot(base), stamp, self._stamps.writer), is_absent

    def _until_decided(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Wait until the proposal that stands here is decided.  The news mostly comes in a moment; after that, and at
        once if it is of an earlier life, the others are asked (R7, R65)."""
        register, now_s = self._registers.get(write.key), self._clock.monotonic_s()
        awaited = max(register.latest.accepted_ballot, register.needs_recovery)
        patient_until_s = now_s + _UNDECIDED_WAIT_S
        while register.latest.committed_ballot < awaited:
            if register.needs_recovery or now_s >= patient_until_s:
                self._decisions.learn(write.key, write.deadline_s, partial(rpc.notify, None))
                yield
                return
            yield _UNDECIDED_STEP_S
            register, now_s = self._registers.get(write.key), self._clock.monotonic_s()
            if now_s > write.deadline_s:
                write.request.fail("deadline-exceeded")
            if not (write.request.is_open and self._can_reach(rpc, write)):
                return

    def _read_strongly(self, rpc: Rpc, write: EventualWrite) -> Generator[Any, Any, bytes | None]:
        """Read the key strongly, which brings the chosen record here, and return its body; None if that fails."""
        now_ms = self._clock.wall_ms()
        remaining_ms = max(0, int((write.deadline_s - self._clock.monotonic_s()) * 1000))
        read = read_operation(now_ms, remaining_ms, rpc.notify)
        self._strong.submit(write.key, write.placement, read)
        self._strong.start_ready()
        result = yield
        if result.code:
            write.request.fail(result.code)
            return None
        return bytes(result.body)

    def _is_acceptable(self, rpc: Rpc, write: EventualWrite, version: Version) -> Generator[Any, Any, bool]:
        """Return whether a write may be sent with the version that it brings: unchanged, as often as the client asks
        (R25).  One that no coordinator gave is refused: its base would stand above every ballot for ever (R7)."""
        request, stamp, now_ms = write.request, version_timestamp(version), self._clock.wall_ms()
        if now_ms - timestamp_to_ms(stamp) > 1000 * write.placement.store.gc_grace_s:
            request.fail("invalid-request", "the stamp is older than gc_grace: the key may have been purged since")
        elif not is_plausible(stamp, now_ms):
            request.fail("invalid-request", "the stamp is of a time that no clock shows: no node has given it")
        elif _is_unconfirmed(version, self._registers.get(write.key).latest):
            body = yield from self._read_strongly(rpc, write)
            is_newer = body is not None and version_base_ballot(body_version(body)) < version_base_ballot(version)
            if is_newer and _is_unconfirmed(version, self._registers.get(write.key).latest):
                request.fail("invalid-request", "the stamp names a strong change that no replica knows")
        return request.is_open

    # -- writes of no owner

    def keep(self, write: EventualWrite) -> None:
        """Keep a write with w="any" for owners none of which can be reached: a durable hint is enough (R28, R29)."""
        rpc = self._rpcs.begin(write.request)
        rpc.run(self._keep(rpc, write))

    def _keep(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """This node knows of no strong change, so the base is "no such key": whoever has a record of one keeps it, and
        the write is then superseded.  A token that names one would have to be confirmed by a read."""
        request, placement = write.request, write.placement
        if version_base_ballot(write.token) > NO_BASE_BALLOT:
            request.fail("quorum-unreachable")
            return
        stamp = self._stamps.issue(self._clock.wall_ms(), version_timestamp(write.token))
        version = version_eventual(NO_BASE_BALLOT, stamp, self._stamps.writer)
        entry, is_synced = write.entry(version, is_absent=True), placement.store.durability == "fsync"
        rpc.renew(write.deadline_s)
        request.may_have_effect = True
        if not self._hints.keep(write.key, placement.others, entry, sync=is_synced, then=partial(rpc.notify, None)):
            request.fail("quorum-unreachable")
        elif (yield) is None:
            request.reply(m.Applied(request.number, version, 0))
        else:
            request.leave_unknown()

    # -- reads

    def try_local_read(self, request: Request, key: bytes, seen: Version) -> str:
        """Answer a session from here, or return why only a strong read can (R49)."""
        image = self._registers.get(key).durable
        if self._registers.behind:
            return "it is being sent what it missed while it was down"
        if not (reason := local_read_obstacle(image, seen, self._clock.wall_ms())):
            self._reply(request, image.committed.body, self._local_only, ())
        return reason

    def read(self, request: Request, key: bytes, placement: Placement, r: int, deadline_s: float) -> None:
        """Return the greatest visible version among `r` owners, and repair those that showed less (R31)."""
        if r <= 1:
            register = self._registers.get(key)
            if register.needs_recovery or has_write_intent(register.latest):
                rpc = self._rpcs.begin(request)
                rpc.run(self._read_when_known(rpc, request, key, deadline_s))
            else:
                self._reply_from_local(request, key)
        elif not placement.voters.includes_at_least(self._peers.up, r):
            request.fail("quorum-unreachable")
        else:
            rpc = self._rpcs.begin(request)
            rpc.run(self._read(rpc, request, key, placement, r, deadline_s))

    def watch(self, request: Request, key: bytes, placement: Placement, seen: Version, wait_s: float) -> None:
        """Answer like `read` from home, once something later than `seen` is shown there or after `wait_s` (R80).  While
        it waits it is no request in flight: it needs nothing, and a node that stops does not wait for it."""
        statistics, defects = self._statistics, self._rpcs.errors

        def answer() -> None:
            statistics.in_flight += 1
            deadline_s = self._clock.monotonic_s() + _KNOWN_S
            defects.run(request, partial(self.read, request, key, placement, 1, deadline_s))

        statistics.in_flight -= 1
        if statistics.on_idle is not None and not statistics.in_flight:
            statistics.on_idle()
        self.watches.add(key, seen, wait_s, answer)

    def _read_when_known(self, rpc: Rpc, request: Request, key: bytes, deadline_s: float) -> Steps:
        if self._registers.get(key).needs_recovery:
            self._decisions.learn(key, deadline_s, partial(rpc.notify, None))
            yield
        if has_write_intent(self._registers.get(key).latest):
            yield from self._strong.until_free(rpc, key, deadline_s)
        self._reply_from_local(request, key)

    def _reply_from_local(self, request: Request, key: bytes) -> None:
        self._reply(request, visible_body(self._registers.get(key).durable), self._local_only, ())

    def _read(
        self,
        rpc: Rpc,
        request: Request,
        key: bytes,
        placement: Placement,
        r: int,
        deadline_s: float,
        *,
        has_waited: bool = False,
    ) -> Steps:
        states: dict[int, ReplicaState] = {}
        left, heard, held = placement.members, 0, 0
        has_moved = False
        rpc.send(placement.owners, deadline_s, m.Read, key, m.READ_RECOVERED)
        try:
            while not placement.voters.includes_at_least(heard, r):
                index, answer = yield
                left &= ~(1 << index)
                if isinstance(answer, m.Promise):
                    heard |= 1 << index
                    states[index] = state = parse_promise(answer)
                    size_bytes = held_bytes(to_key_state(state))
                    held += size_bytes
                    self._states_bytes += size_bytes
                has_moved = has_moved or rpc.has_moved(answer)
                is_over = not placement.voters.includes_at_least(heard | left, r)
                if answer is EXPIRED:
                    request.fail("deadline-exceeded")
                elif is_over and has_moved and self._clock.monotonic_s() < deadline_s:
                    yield MOVED_S
                    placement, has_moved = rpc.place(key), False
                    left, heard, states = placement.members, 0, {}
                    rpc.send(placement.owners, deadline_s, m.Read, key, m.READ_RECOVERED)
                elif is_over:
                    request.fail("quorum-unreachable")
                elif self._states_bytes > _STATES_BYTES_MAX and not placement.voters.includes_at_least(heard, r):
                    request.fail("overloaded")
                if not request.is_open:
                    return
        finally:
            self._states_bytes -= held
        if not has_waited and any(has_write_intent(to_key_state(state)) for state in states.values()):
            yield from self._strong.until_free(rpc, key, deadline_s)
            yield from self._read(rpc, request, key, rpc.place(key), r, deadline_s, has_waited=True)
            return
        self._answer_newest(request, key, states)

    def _answer_newest(self, request: Request, key: bytes, states: dict[int, ReplicaState]) -> None:
        bodies = {index: visible_body(to_key_state(state)) for index, state in states.items()}
        shown = {index: spread_version(state, bodies[index]) for index, state in states.items()}
        newest = max(bodies, key=lambda index: (shown[index], body_version(bodies[index])))
        if is_crdt(bodies[newest]):
            self._answer_all(request, key, bodies)
            return
        behind = [index for index, version in shown.items() if version < shown[newest]]
        repaired = [index for index in behind if self._repair(index, key, states[newest])]
        self._reply(request, bodies[newest], tuple(bodies), tuple(repaired))

    def _answer_all(self, request: Request, key: bytes, bodies: dict[int, bytes]) -> None:
        """Return what all have together, and send it to those that lack some of it (R87)."""
        body = reduce(join, bodies.values())
        self._statistics.joined += body not in bodies.values()
        repaired = [
            index
            for index, shown in bodies.items()
            if not (shown == body or body_is_absent(body))
            and self._commits.repair(index, key, NO_BALLOT, NO_RECORD, make_overlay_entry(body))
        ]
        self._statistics.repairs += len(repaired)
        self._reply(request, body, tuple(bodies), tuple(repaired))

    def _repair(self, index: int, key: bytes, state: ReplicaState) -> bool:
        """Send a replica what it lacks, the committed record and the overlay entry over it, if the budget allows."""
        ballot = NO_BALLOT if state.settled else state.committed_ballot
        if not self._commits.repair(index, key, ballot, state.committed, state.overlay):
            return False
        self._statistics.repairs += 1
        return True

    def _reply(self, request: Request, body: bytes, answered: tuple[int, ...], repaired: tuple[int, ...]) -> None:
        if body and 0 < body_expires_ms(body) <= self._clock.wall_ms():
            body = body[:BODY_HEADER_BYTES]  # absent; its version still is the reader's token
        explanation = {}
        if request.is_explained:
            names = self._peers.view.names
            explanation = {
                "path": request.kind.removesuffix(" get"),
                "answered": [names[index] for index in answered],
                "repaired": [names[index] for index in repaired],
            }
        request.reply(m.ItemReply(request.number, body, explanation))


def _is_unconfirmed(seen: Version, image: KeyState) -> bool:
    """Return whether a version is based on a strong change that this replica does not know to be chosen (R7)."""
    sballot = version_base_ballot(seen)
    if sballot <= NO_BASE_BALLOT:
        return False
    known = max(version_base_ballot(image.committed.version), version_base_ballot(entry_version(image.overlay)))
    return sballot > known
