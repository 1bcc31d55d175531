"""Validates an admitted request for one key that this node replicates, and passes it to the component that runs it.

    call of the client             message                method                   component
    a default get                  Get                    _get                     OptimisticReads, or else Strong
    a default put or delete        Mutate                 _mutate                  Strong
    a get with a number for R      Get                    _get                     OptimisticReads or EventualReads
    an eventual put or delete      GetTimestamp, Write    _get_stamp, _write       Eventual
    an addition to a CRDT          Merge                  _merge                   CrdtWrites

`PATHS` has the complete list. A method raises BadField, SkewedRequest or StoreFenced before it has sent anything, and
`Admission.begin` then rejects or holds the request. A request that must wait returns to `Admission.begin` later.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from msgspec.structs import astuple

from kvclient.wire import codes
from kvclient.wire.client_messages import CHECK_NONE
from kvclient.wire.crdt import TAG_COUNTER
from kvclient.wire.values import NO_VERSION, STAMP_BYTES, VERSION_BYTES, Version, stamp_unpack, version_timestamp_ms
from kvnode.config import Limits
from kvnode.core.health import WRITE_TRIPS
from kvnode.core.model.edit import Edit
from kvnode.core.model.hlc import is_plausible
from kvnode.core.model.operation import Operation, Result, read_operation
from kvnode.core.model.version import version_timestamp
from kvnode.server import messages as m
from kvnode.server.cluster.restore_time import RestoreTime
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual import stalled
from kvnode.server.coordinator.eventual.conversion import Conversion
from kvnode.server.coordinator.eventual.crdt import CrdtWrites
from kvnode.server.coordinator.eventual.hinted_writes import HintedWrites
from kvnode.server.coordinator.eventual.lww import Eventual
from kvnode.server.coordinator.eventual.reads import EventualReads
from kvnode.server.coordinator.eventual.write import EventualWrite
from kvnode.server.coordinator.explain import Explanations
from kvnode.server.coordinator.forwarding import Forwarder
from kvnode.server.coordinator.optimistic_reads import OptimisticReads
from kvnode.server.coordinator.request import (
    WEIGHED_BYTES,
    Request,
    Resume,
)
from kvnode.server.coordinator.request_messages import KINDS, as_strong_read
from kvnode.server.coordinator.scheduling.backlog import Backlog
from kvnode.server.coordinator.scheduling.ttl_gate import TtlGate
from kvnode.server.coordinator.scheduling.window import WEIGHT_BYTES, AnyWrite, Windows
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.coordinator.strong.visibility import Visibility, replicas_to_await
from kvnode.server.coordinator.txn.two_phase_commit import Transactions
from kvnode.server.coordinator.validation import BadField, Edits, SkewedRequest, check_operation_id, is_token_counter
from kvnode.server.messages import Message
from kvnode.server.runtime import Runtime

Callback = Callable[[Result], None]
_ISSUED_MS_LIMIT: Final = 1 << 47
"""Issue times must be below this, because `version_initial` stores one in a version."""
_FUTURE_MS: Final = 3_600_000
"""How far an operation's client-supplied issue time may be ahead of this node's clock.

The limit is generous because the client may have got its time from another node, and strong operations must keep
working when clocks differ (R4).
"""
_ACTIONS: Final = {
    m.DELETE: "strong delete",
    m.TRANSACT: "transact",
    m.ADD: "add",
    m.ATOMIC: "transact",
    m.PUT_BESIDE: "strong put",
}

_fields: Final = astuple
"""Returns a message's fields as a tuple, in their order on the wire.

Unpacking that tuple is faster than reading each attribute (decision 0006).
"""
_GetFields = tuple[int, bytes, int, int, int, int]
_WriteFields = tuple[int, bytes, int, int, bytes, int, Version, bytes]
_MutateFields = tuple[int, bytes, bytes, int, int, int, int, int, int, int, str, bytes, int, int]


class KeyRequests:
    """Has one method for each type of request that names a single key."""

    def __init__(
        self,
        *,
        rpcs: RpcTable,
        strong: Strong,
        visibility: Visibility,
        eventual: Eventual,
        conversion: Conversion,
        hinted_writes: HintedWrites,
        reads: EventualReads,
        optimistic: OptimisticReads,
        crdts: CrdtWrites,
        transactions: Transactions,
        explanations: Explanations,
        forwarder: Forwarder,
        backlog: Backlog,
        windows: Windows,
        ttl_gate: TtlGate,
        runtime: Runtime,
        limits: Limits,
        restore_time: RestoreTime,
        begin: Resume,
    ) -> None:
        """`begin` takes back a request that has waited."""
        self._peers = rpcs.peers
        self._fence = rpcs.peers.view.fence
        self._counts = rpcs.peers.view.counts
        self._health = rpcs.peers.health
        self._event_clock = rpcs.event_clock
        self._strong = strong
        self._contention = strong.contention
        self._visibility = visibility
        self._eventual = eventual
        self._unsynced = eventual.unsynced
        self._conversion = conversion
        self._hinted_writes = hinted_writes
        self._reads = reads
        self._optimistic = optimistic
        self._crdts = crdts
        self._transactions = transactions
        self._explanations = explanations
        self._forwarder = forwarder
        self._backlog = backlog
        self._windows = windows
        self._ttl_gate = ttl_gate
        self._clock = runtime.clock
        self._rng = runtime.rng
        self._monotonic_s = runtime.clock.monotonic_s
        self._limits = limits
        self._timeout_ms_max = int(limits.timeout_s_max * 1000)
        self._edits = Edits(limits)
        self._restore_time = restore_time
        self._begin = begin

    # -- reads

    def _get(self, request: Request, placement: Placement, get: m.Get) -> None:
        """Read one key, strongly or from R replicas.

        `get_many` has its own path, which must leave out each key that would wait or be forwarded here (R201).
        """
        _number, name, strong, r, timeout_ms, explain = cast(_GetFields, _fields(get))
        key = placement.prefix + name
        request.is_read = True
        if explain:
            request.set_read_flags(explain)
        self.check_timeout(timeout_ms)
        if not 0 <= r <= 1 or self._counts.grown:  # 0 and 1 suit every store, unless its N has just risen
            r = self._copies("r", r, placement)
        if self._unsynced.lacks(key):
            # The local copy would miss a write that this node has acknowledged (R29).
            self._unsynced.read(request, key, get, partial(self.resume, request))
            return
        if strong:
            request.kind = "strong get"
        # Replicas usually agree, so a read of several tries the path that only compares their digests.
        asks_others = strong != 0 or r > 1
        if asks_others and self._optimistic.try_get(request, key, placement, strong != 0, r, timeout_ms):
            return
        if strong:
            min_replies = r if r > placement.voters.read_quorum else 0  # 0 means that the read quorum suffices
            self._read_strongly(request, key, placement, timeout_ms, request.reply_result, min_replies)
            return
        # A replica with a stalled disk has rejected writes, so it must not answer alone (R186).
        count = max(r, stalled.replicas_to_consult(self._peers, placement)) if self._health.is_stalled else r
        self._reads.read(request, key, placement, count, r, request.started_s + timeout_ms / 1000)

    def _get_for_session(self, request: Request, placement: Placement, get: m.SessionGet) -> None:
        """Serve a session read locally if this replica has a version at least as new as the client has seen (R49).

        Otherwise, run it as a strong read.
        """
        self.check_timeout(get.timeout_ms)
        request.set_read_flags(get.explain)
        key = placement.prefix + get.name
        if self._unsynced.lacks(key):
            self._unsynced.read(request, key, as_strong_read(get), partial(self.resume, request))
        elif reason := self._reads.try_local_read(request, key, get.seen):
            request.kind = "session get, sent on"
            why = f"{self._peers.view.names[self._peers.view.local]} could not serve the read locally: {reason}"
            self._read_strongly(request, key, placement, get.timeout_ms, partial(_reply_after_fallback, request, why))

    def _read_strongly(
        self,
        request: Request,
        key: bytes,
        placement: Placement,
        timeout_ms: int,
        callback: Callback,
        min_replies: int = 0,
    ) -> None:
        if self._contention.clients:  # they can be told to use one coordinator for a contended key
            callback = self._contention.advising(request.link, key, callback)
        operation = read_operation(self._event_clock.now_ms(), timeout_ms, callback, min_replies)
        operation.is_explained = request.is_explained
        self._strong.submit(key, placement, operation)

    def _watch(self, request: Request, placement: Placement, watch: m.Watch) -> None:
        self.check_timeout(watch.timeout_ms)
        if len(watch.seen) not in (0, VERSION_BYTES):
            raise BadField(f"version must be {VERSION_BYTES} bytes long, got {len(watch.seen)}")
        if self._reads.watches.count >= self._limits.watchers_max:
            request.fail(codes.OVERLOADED, f"node limit of {self._limits.watchers_max} watches reached (watchers_max)")
            return
        left_s = max(0.0, request.started_s + watch.timeout_ms / 1000 - self._monotonic_s())  # it may have restarted
        self._reads.watch(request, placement.prefix + watch.name, placement, watch.seen, left_s)

    def _explain(self, request: Request, placement: Placement, explain: m.Explain) -> None:
        self._backlog.take_slow(request, partial(self._explanations.explain, request, placement, explain.name))

    # -- strong writes

    def _mutate(self, request: Request, placement: Placement, mutate: m.Mutate) -> None:
        """Turn a strong write into an `Operation`, and queue that for its key's next round."""
        (
            _number, name, series, sequence, attempt, first_incomplete, issued_at_ms, deadline_ms, action, check, etag,
            content, ttl_ms, w,
        ) = cast(_MutateFields, _fields(mutate))  # fmt: skip
        check_operation_id(series, sequence, attempt, first_incomplete)
        self._check_times(issued_at_ms, deadline_ms)
        # The record of an earlier attempt was lost with the old cluster, so a retry could apply the write twice.
        if attempt > 1 and self._restore_time.is_after(issued_at_ms):
            request.reply_unknown(codes.BEFORE_RESTORE)
            return
        is_plain = action in (m.PUT, m.PUT_KEEP_TTL, m.TOUCH) and check in (CHECK_NONE, m.CHECK_PRESENT)
        request.kind = "strong put" if is_plain else _ACTIONS.get(action, "first-write")
        may_expire = ttl_ms != 0 or action in (m.TRANSACT, m.ATOMIC)
        if may_expire and not self._ttl_gate.admit(request, mutate, self.resume):
            return
        if action == m.ATOMIC:  # a transaction of several keys, which validates each key itself
            request.weigh(content)
            self._transactions.begin(request, placement, mutate, self._begin)
            return
        if len(content) > WEIGHED_BYTES and not self._has_place(request, mutate):
            return
        request.open_writes = self._fence.admit(name)
        steps = self._edits.parse(placement, name, action, check, etag, content, ttl_ms, issued_at_ms)
        # The lost cluster, or another restore of its backup, has issued tokens that the counter does not show (R259).
        if action == m.ADD and check == CHECK_NONE and self._restore_time.time_ms and is_token_counter(name):
            steps = (steps[0]._replace(restored_ms=self._restore_time.time_ms),)
        if not 0 <= w <= 1 or self._counts.grown:  # as in `_get`
            w = self._copies("w", w, placement)
        key = placement.prefix + name
        callback: Callback = request.reply_result
        # A converted or default write stands for an eventual one, whose W must keep its meaning for readers (R243).
        if shown_by := replicas_to_await(placement, w, first_incomplete):
            callback = partial(self._visibility.reply, request, key, placement, shown_by)
        if self._contention.clients:  # as in `_read_strongly`
            callback = self._contention.advising(request.link, key, callback)
        if self._health.has_distant_quorum:  # a hedge would be no faster, and would preempt this node's round (R258)
            request.defer_hedge(self._health, WRITE_TRIPS * self._health.quorum_trip_s)
        operation = Operation(steps, series, sequence, attempt, first_incomplete, issued_at_ms, deadline_ms, callback)
        operation.min_replies = placement.voters.min_replies(w)
        if operation.is_converted:
            self._conversion.watch(operation, placement)
        self._strong.submit(key, placement, operation)

    def _check_times(self, issued_at_ms: int, deadline_ms: int) -> None:
        timeout_ms = deadline_ms - issued_at_ms
        if not 0 < timeout_ms <= self._timeout_ms_max or not 0 < issued_at_ms < _ISSUED_MS_LIMIT:
            longest_s = self._limits.timeout_s_max
            raise BadField(f"deadline must be 1 ms to {longest_s:g} s after a valid issue time, got {timeout_ms} ms")
        if issued_at_ms > self._event_clock.now_ms() + _FUTURE_MS:
            raise SkewedRequest("the operation's issue time is over an hour ahead of this node; try another node")

    # -- eventual writes

    def _get_stamp(self, request: Request, placement: Placement, message: m.GetTimestamp, w: int = 1) -> None:
        write = self._eventual_write(request, placement, message.name, message.timeout_ms, w, message.token)
        self._eventual.issue_stamp(write)

    def _get_quorum_stamp(self, request: Request, placement: Placement, message: m.GetQuorumTimestamp) -> None:
        request.kind = KINDS[m.Write]  # a failure ends the write, and must be counted as its failure
        self._get_stamp(request, placement, message, message.w)

    def _write(self, request: Request, placement: Placement, message: m.Write) -> None:
        """Pass an eventual put or delete to `Eventual`."""
        _number, name, w, timeout_ms, content, ttl_ms, token, stamp = cast(_WriteFields, _fields(message))
        if ttl_ms and not self._ttl_gate.admit(request, message, self.resume):
            return
        if len(content) > WEIGHED_BYTES and not self._has_place(request, message):
            return
        request.open_writes = self._fence.admit(name)
        write = self._eventual_write(request, placement, name, timeout_ms, w, token)
        self._edits.check_content(content, ttl_ms)
        write.content = content
        write.ttl_ms = ttl_ms
        if is_token_counter(name):
            self._write_token_counter(request, placement, message)
        elif not placement.is_local:  # `Forwarder` found no replica for a write with w="any"
            self._hinted_writes.keep(write)
        elif self._restore_time.is_recent and self._predates_restore(stamp):
            request.reply_unknown(codes.BEFORE_RESTORE)
        elif len(stamp) in (0, STAMP_BYTES):  # without a stamp, this node assigns the version now
            self._eventual.write(write, stamp)
        else:
            raise BadField(f"timestamp must be {STAMP_BYTES} bytes long, got {len(stamp)}")

    def _predates_restore(self, stamp: bytes) -> bool:
        """Return whether the lost cluster issued an eventual write's version, which a restored value may supersede."""
        if len(stamp) != STAMP_BYTES:
            return False
        version, _ = stamp_unpack(stamp)
        return self._restore_time.is_after(version_timestamp_ms(version))

    def _write_token_counter(self, request: Request, placement: Placement, message: m.Write) -> None:
        """Convert an eventual write of a fencing token counter to a strong write, and run it (R81).

        The strong write keeps the larger of the old and the new value, so that locks' fencing tokens never repeat.
        Taking a maximum is idempotent, so a retry does not need the operation id of the first attempt.
        """
        if not placement.is_local:  # a hint would deliver it as an eventual write, which could lower the counter
            request.fail_no_quorum(self._peers, placement, placement.quorums.q2, is_write=True)
            return
        step = Edit(CHECK_NONE, NO_VERSION, message.content, expires_at_ms=0, never_lowers=True)
        series = self._rng.getrandbits(64).to_bytes(8, "big")
        now_ms = self._clock.wall_ms()
        operation = Operation(
            (step,),
            series,
            sequence=1,
            attempt=1,
            first_incomplete=1,
            created_at_ms=now_ms,
            deadline_ms=now_ms + message.timeout_ms,
            on_result=request.reply_result,
        )
        operation.min_replies = placement.voters.min_replies(message.w)
        self._strong.submit(placement.prefix + message.name, placement, operation)

    def _merge(self, request: Request, placement: Placement, merge: m.Merge) -> None:
        """Pass an eventual change of a CRDT to `CrdtWrites`."""
        if merge.ttl_ms and not self._ttl_gate.admit(request, merge, self.resume):
            return
        if len(merge.content) > WEIGHED_BYTES and not self._has_place(request, merge):
            return
        request.open_writes = self._fence.admit(merge.name)
        deadline_s, w = self._check_eventual(request, placement, merge.timeout_ms, merge.w)
        expires_at_ms = self._clock.wall_ms() + merge.ttl_ms if merge.ttl_ms else 0
        crdt_op = self._edits.parse_crdt_op(
            placement, merge.action, merge.content, merge.ttl_ms, expires_at_ms, merge.read
        )
        if merge.action in (m.PUT, m.DELETE) and crdt_op.tag == TAG_COUNTER:
            raise BadField("setting or deleting a counter requires strong consistency")
        key = placement.prefix + merge.name
        on_item = partial(self._unsynced.add_merged, key)
        if not (self._crdts.is_stuck and self._forwarder.pass_on(request, placement, merge, on_item)):
            self._crdts.merge(request, key, placement, w, deadline_s, crdt_op)

    def _eventual_write(
        self, request: Request, placement: Placement, name: bytes, timeout_ms: int, w: int, token: Version
    ) -> EventualWrite:
        """Validate the fields that a `Write` shares with the request for its stamp. Raises BadField.

        `token` is the latest version of the key that the client has seen, or empty.
        """
        deadline_s, w = self._check_eventual(request, placement, timeout_ms, w)
        if placement.is_crdt:
            raise BadField(f"store {placement.store.name!r} holds CRDTs and does not accept plain writes")
        if token and len(token) != VERSION_BYTES:
            raise BadField(f"token must be {VERSION_BYTES} bytes long, got {len(token)}")
        # The write must exceed its token, and a version from the future would hide all writes until then.
        if token and not is_plausible(version_timestamp(token), self._event_clock.now_ms()):
            raise BadField("invalid token: its timestamp is too far in the future to have been issued by a node")
        write = EventualWrite(request, placement.prefix + name, placement, deadline_s, w, token)
        if self._health.is_stalled and (count := stalled.replicas_to_consult(self._peers, placement)) > 1:
            write.min_queried = count  # this replica has rejected writes, so its own version may be outdated (R186)
        return write

    def _check_eventual(self, request: Request, placement: Placement, timeout_ms: int, w: int) -> tuple[float, int]:
        """Validate an eventual write, and return a tuple of its monotonic deadline and `w`.

        `w` is the number of acknowledgements that the write needs. Raises BadField.
        """
        self.check_timeout(timeout_ms)
        # Clients need time to learn that a store has become strong-only (R120).
        if placement.store.mix == "strong-only" and placement.store.name not in self._peers.view.newly_strong_only:
            raise BadField(f'store {placement.store.name!r} accepts only strong writes (mix = "strong-only")')
        if not 0 <= w <= 1 or self._counts.grown:  # as in `_get`
            w = self._copies("w", w, placement)
        return request.started_s + timeout_ms / 1000, w

    # -- shared by several kinds of request

    def _copies(self, name: str, count: int, placement: Placement) -> int:
        """Validate a request's R or W, and adapt it to a change of the store's N (R179). Raises BadField."""
        store = placement.store
        voters = placement.voters
        replicas: int = store.replicas
        if not 0 <= count <= max(replicas, self._counts.most):
            raise BadField(f"invalid {name}={count}: this store has {replicas} replicas")
        # The client may have derived its count from the N before or after a change.
        count = min(count, max(replicas, voters.joining_quorums.n))
        raised = self._counts.raised(store.name, voters, count) if self._counts.grown else count
        # If N was 1, a count of 1 may mean "quorum" or the default level, which must work without a majority.
        may_be_default = count == 1 and store.consistency != "quorum"
        return count if may_be_default and not voters.includes_at_least(self._peers.responsive, raised) else raised

    def check_timeout(self, timeout_ms: int) -> None:
        """Raise BadField unless a request's timeout is within this node's limit."""
        if not 0 < timeout_ms <= self._timeout_ms_max:
            raise BadField(f"timeout must be 1 ms to {self._limits.timeout_s_max:g} s, got {timeout_ms} ms")

    def _has_place(self, request: Request, write: AnyWrite) -> bool:
        """Count a write's bytes, and return whether it may run now. If not, it waits or has been rejected (R209).

        Callers skip this for values of up to `WEIGHED_BYTES`, which are too small to count. A value above
        `WEIGHT_BYTES` also needs a place in a window, which limits how many such writes run at once.
        """
        content = write.content
        request.weigh(content)
        has_place = request.on_end is not None  # a restarted write keeps its place, or it could wait for itself
        if len(content) <= WEIGHT_BYTES or has_place:
            return True
        self._fence.check(write.name)  # a write that the fence holds must not occupy a place
        window = self._windows.of_value(len(content))
        if not window.admits(request):
            window.wait(request, partial(self._begin, request))
            return False
        request.on_end = partial(window.leave, window.enter(write, 1 + len(content) // WEIGHT_BYTES))
        return True

    def resume(self, request: Request) -> None:
        """Begin a request from a timer. With `begin` alone, a strong operation would wait for the next frame's end."""
        self._strong.start_together(partial(self._begin, request))


def _reply_after_fallback(request: Request, why: str, result: Result) -> None:
    if result.explanation is not None:
        result = result._replace(explanation={**result.explanation, "session": why})
    request.reply_result(result)


PATHS: Final[dict[type[Message], Callable[[KeyRequests, Request, Placement, Any], None]]] = {
    m.Get: KeyRequests._get,
    m.SessionGet: KeyRequests._get_for_session,
    m.Mutate: KeyRequests._mutate,
    m.Write: KeyRequests._write,
    m.GetTimestamp: KeyRequests._get_stamp,
    m.GetQuorumTimestamp: KeyRequests._get_quorum_stamp,
    m.Merge: KeyRequests._merge,
    m.Explain: KeyRequests._explain,
    m.Watch: KeyRequests._watch,
}
