"""Strong operations: what waits for a key shares a round, and a round is one conversation with the key's owners.

Decides: what waits for what (R14), when a round begins, is given up, and is tried again (R18, R24), and what a cached
promise is used for (R19).  Leaves to others: every rule of a round (`core.proposer`), reads that need no round
(`strong_reads`), and the answer's form (`requests`).

`Strong._work` serves one key for as long as something waits for it, one thing at a time: a read, or a round over all
operations that waited when it began.  So a coordinator never competes with itself, and a hot key gets larger batches
instead of a longer queue.

Bounds: `key_queue_max` operations wait for a key, and there are at most `requests_in_flight_max` keys; who comes then
is refused as overloaded.  Cached promises: `PromiseCache`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

from kvclient.wire import messages as m
from kvclient.wire.values import NO_BALLOT
from kvnode.cluster.promise_ceiling import Ceiling
from kvnode.cluster.rpc import EXPIRED, MOVED_S, NoReply, Rpc, RpcTable, Steps
from kvnode.cluster.validation import parse_promise
from kvnode.cluster.view import Placement
from kvnode.config import Limits
from kvnode.coordinator.hints.handoff import Hints
from kvnode.coordinator.strong.commits import Commits
from kvnode.coordinator.strong.key_queue import BATCH_MAX, KeyQueue, batch_size, fail
from kvnode.coordinator.strong.promise_cache import PromiseCache
from kvnode.coordinator.strong.reads import StrongReads
from kvnode.core.model.dedup import decode_txn_state, latest_intent
from kvnode.core.model.intents import Intent
from kvnode.core.model.operation import (
    ACCEPT_AGAIN,
    ANCHOR,
    LOCKED,
    NOT_APPLIED,
    RESOLVE,
    Operation,
    Result,
    identity_read,
    read_operation,
)
from kvnode.core.model.record import Entry
from kvnode.core.model.version import ballot_ms
from kvnode.core.paxos.proposer import Next, Round
from kvnode.replica.register_cache import Registers
from kvnode.runtime import Runtime

_LATE_ROUNDS: Final = 4
"""Rounds that a retry past its deadline may take to find out what became of the operation (R24)."""
_LAST_REFUSAL_S: Final = 0.1
"""How long operations in doubt wait, when full disks have refused them, for the refusals that are still on their way:
if every replica has refused, nothing was applied (R21)."""
_HELD_S: Final = 1.0
"""How long an eventual operation waits for a transaction."""
_SMOOTHING: Final = 0.05
_SLACK: Final = 4.0
"""How many times as long as others a round may take."""


class Strong:
    """The strong operations of a coordinator, by key."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        ceiling: Ceiling,
        commits: Commits,
        hints: Hints,
        reads: StrongReads,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._ceiling = ceiling
        self._commits = commits
        self._hints = hints
        self._reads = reads
        self._clock, self._timers, self._rng = runtime.clock, runtime.timers, runtime.rng
        self._limits = limits
        self._queues: dict[bytes, KeyQueue] = {}
        self._promises = PromiseCache(limits.cached_promises_max, limits.register_bytes_max // 2)
        self.on_held: Callable[[bytes, Intent, bool], None] = lambda key, intent, is_older: None
        """Called when operations wait for a transaction; the last argument: one of them is of an older one."""
        self.riders: dict[bytes, Operation] = {}
        """What a key's next round is to take along, and is worth none of its own."""
        self.ready: list[KeyQueue] = []
        """Keys whose first operation waits for `start_ready`."""
        self.round_s = 0.0
        """How long rounds have taken lately."""
        self._begun = self._retried = self._prepares_avoided = 0

    def stats(self) -> dict[str, Any]:
        """Return what STATUS shows of rounds, since start."""
        return {
            "begun": self._begun,
            "retried": self._retried,
            "prepares_avoided": self._prepares_avoided,
            "takes_ms": round(self.round_s * 1e3, 3),
        }

    # -- what comes

    def submit(self, key: bytes, placement: Placement, operation: Operation) -> None:
        """Queue an operation; what arrives before `start_ready`, or while the key is busy, shares what comes next.

        The caller calls `start_ready` when it has submitted all that it has at hand.
        """
        queue = self._queues.get(key) or self._open(key, placement, operation)
        if queue is None:
            return
        if len(queue.waiting) >= self._limits.key_queue_max:
            operation.complete(Result(NOT_APPLIED, code="overloaded"))
            return
        queue.waiting.append(operation)
        if queue.is_held and operation.is_read:
            self._look_again(queue)

    def submit_part(self, key: bytes, placement: Placement, operation: Operation) -> None:
        """Queue what a transaction over several keys wants of one; else as `submit`."""
        queue = self._queues.get(key) or self._open(key, placement, operation)
        if queue is not None:
            queue.add_part(operation, self._limits.key_queue_max)
            self._look_again(queue)

    def _open(self, key: bytes, placement: Placement, operation: Operation) -> KeyQueue | None:
        """Return a new queue; None if this node has too many already, and `operation` is refused."""
        if len(self._queues) >= self._limits.requests_in_flight_max:  # a stuck disk keeps keys past deadlines
            operation.complete(Result(NOT_APPLIED, code="overloaded"))
            return None
        queue = self._queues[key] = KeyQueue(self, key, placement)
        self.ready.append(queue)
        return queue

    def on_ended(self, key: bytes, code: str = "") -> None:
        """Go on with a key that was held; with a `code`, answer what waits for a transaction that cannot be ended."""
        queue = self._queues.get(key)
        if queue is not None:
            queue.holder = None
            if queue.is_held and code:
                queue.give_up(code)
            self._look_again(queue)

    def until_free(self, rpc: Rpc, key: bytes, deadline_s: float) -> Steps:
        """Let an eventual operation wait for a transaction that is about to change its key, and that its client may
        know already: a strong read does.  Without a quorum, or after a second, what is committed counts (R56)."""
        rpc.renew(inf)
        left_s = min(_HELD_S, deadline_s - self._clock.monotonic_s())
        read = read_operation(self._clock.wall_ms(), max(1, int(left_s * 1000)), rpc.notify)
        self.submit(key, rpc.place(key), read)
        self.start_ready()
        yield

    def _look_again(self, queue: KeyQueue) -> None:
        if queue.is_held:
            queue.is_held = False
            self.ready.append(queue)

    def start_ready(self) -> None:
        """Start what was submitted since the last call."""
        ready, self.ready = self.ready, []
        for queue in ready:
            self._start(queue)

    def on_epoch(self) -> None:
        """Forget what replicas had promised in the epoch before (R40)."""
        self._promises.clear()

    def resolve(
        self, key: bytes, placement: Placement, identity: int = RESOLVE, then: Callable[[Result], None] | None = None
    ) -> bool:
        """Run an identity round for a key, for nobody: what is accepted there becomes decided.

        False, and nothing is done, if the key is busy or this node has too much to do already.
        """
        queue = self._queues.get(key)
        if queue is None and len(self._queues) < self._limits.requests_in_flight_max // 2:
            queue = self._queues[key] = KeyQueue(self, key, placement)
        elif queue is None or not queue.is_held:
            return False
        queue.is_held = False  # what settles a proposal does not wait for a transaction
        copies = 0
        if identity == ANCHOR:
            copies = placement.quorums.n
            self._promises.take(key)  # the round is to see every replica's overlay, at a ballot of its own time
        now_ms, timeout_s = self._clock.wall_ms(), self._limits.timeout_s
        queue.batch = [identity_read(identity, copies, now_ms, timeout_s, then or (lambda result: None))]
        self._start(queue)
        return True

    def _start(self, queue: KeyQueue) -> None:
        queue.is_starting, queue.until_s = False, inf
        queue.rpc = rpc = self._rpcs.begin(queue)
        rpc.epoch = queue.placement.epoch
        rpc.run(self._work(queue))

    # -- one key

    def _work(self, queue: KeyQueue) -> Steps:
        """Serve a key until nothing waits for it (R14)."""
        if queue.batch:
            yield from self._round(queue)
        while self._take_batch(queue):
            if queue.placement.epoch != self._peers.view.epoch and not self._follow(queue):
                yield from self._give_up(queue, "quorum-unreachable")  # the client asks who has it
                continue
            if queue.attempts or queue.placement.voters.joining or not _are_reads(queue.batch):
                yield from self._round(queue)
                continue
            found = yield from self._reads.read(queue.rpc, queue.key, queue.placement, queue.batch)
            if isinstance(found, Result):
                for operation in queue.batch:
                    operation.complete(found)
            elif found:
                yield from self._give_up(queue, found)
            else:
                self._take_more(queue)
                yield from self._round(queue)
        if not queue.is_held:
            del self._queues[queue.key]

    def _take_batch(self, queue: KeyQueue) -> bool:
        """Take what waits and shares what comes next; False if nothing does, or all of it waits for a transaction."""
        if queue.is_idle:
            return False
        if queue.endings:
            queue.batch, queue.endings, queue.holder = queue.endings, [], None
            return True
        intent = self.current_intent(queue)
        if intent is not None:
            queue.take_while_locked(intent)
            if queue.batch:
                return True
            queue.is_held = True
            self.on_held(queue.key, intent, queue.has_older(intent))
            return False
        now_ms = self._clock.wall_ms()
        queue.waiting = [
            op
            for op in queue.waiting
            if (op.deadline_ms >= now_ms and op.on_result) or not self._end_if_late(queue, op)
        ]
        queue.take_all()
        return bool(queue.batch) or self._take_batch(queue)  # whoever was answered may have asked for more

    def current_intent(self, queue: KeyQueue) -> Intent | None:
        """Return the intent of the transaction that holds a key, as far as this node knows."""
        return latest_intent(self._registers.get(queue.key).latest) or queue.holder

    def _follow(self, queue: KeyQueue) -> bool:
        """Go on where the key lives since the ring has changed; False if that is elsewhere (R40)."""
        queue.placement = queue.rpc.place(queue.key)
        return queue.placement.is_local

    def _take_more(self, queue: KeyQueue) -> None:
        """Let reads that digests could not answer share their round with what has come meanwhile (R20)."""
        if not queue.batch[0].min_replies:
            count = min(BATCH_MAX - len(queue.batch), batch_size(queue.waiting))
            queue.batch, queue.waiting = queue.batch + queue.waiting[:count], queue.waiting[count:]

    def _end_if_late(self, queue: KeyQueue, operation: Operation) -> bool:
        """Answer an operation that waited past its deadline, unless a round must still find out what became of it."""
        if operation.on_result is None:
            return True
        if operation.deadline_ms >= self._clock.wall_ms():
            return False
        if operation.attempt > 1:
            self._promises.take(queue.key)  # its ballot's time may lie before the deadline, and then it settles nothing
            return False
        fail(operation, "deadline-exceeded", is_final=True)  # it is the only attempt
        return True

    # -- one round

    def _round(self, queue: KeyQueue) -> Steps:
        """Run a round over the batch: leave to propose, unless a cached promise gives it, and a proposal (R14-R19)."""
        voters, wanted = queue.placement.voters, queue.batch[0].min_replies
        if not voters.can_complete_round(self._peers.up, wanted):
            if voters.lacks_only_joining(self._peers.up, wanted):
                queue.put_back(queue.batch)
                queue.batch = []
                yield MOVED_S
            else:
                yield from self._give_up(queue, "quorum-unreachable")
            return
        queue.since_s = self._clock.monotonic_s()
        round_ = self._make_round(queue)
        self._begun += 1
        if round_.sent:
            self._prepares_avoided += 1
            self._propose(queue, round_)
        else:
            queue.rpc.send(queue.placement.owners, inf, m.Prepare, queue.key, round_.ballot)
        queue.until_s = self._until_s(queue)
        step = Next.WAIT
        while step is Next.WAIT:
            index, answer = yield
            step = self._hear(queue, round_, index, answer)
            if step is Next.PROPOSE:
                self._propose(queue, round_)
                step = Next.WAIT
        queue.until_s = inf
        if step is Next.RETRY:
            yield from self._retry(queue, round_)
        else:
            self._finish(queue, round_, step)

    def _make_round(self, queue: KeyQueue) -> Round:
        """Return a new round; it is in phase 2 already if the key's cached promise allows that."""
        placement, cached = queue.placement, self._promises.take(queue.key)
        if self.riders and not queue.batch[0].min_replies and (rider := self.riders.pop(queue.key, None)) is not None:
            queue.batch.append(rider)
        now_ms = self._clock.wall_ms()
        ballot, next_ballot = self._ceiling.ballot(cached.ballot if cached else queue.seen, now_ms)
        if cached is not None:
            round_ = Round(cached.ballot, next_ballot, queue.batch, placement.voters)
            home = self._registers.get(queue.key).durable.overlay
            if round_.begin_cached(cached, home, now_ms) is Next.PROPOSE:
                return round_
        return Round(ballot, next_ballot, queue.batch, placement.voters)

    def _propose(self, queue: KeyQueue, round_: Round) -> None:
        """Ask all owners to accept the record, and let the news of the one before ride along (R12)."""
        key, placement, record = queue.key, queue.placement, round_.record
        commit = self._commits.take(key)
        self._hints.on_send(key, placement.members)
        queue.reached = queue.rpc.send(
            placement.owners, inf, m.Accept, key, round_.ballot, record.body, record.window, round_.base_version,
            round_.next_ballot, commit,
        )  # fmt: skip

    def _until_s(self, queue: KeyQueue) -> float:
        """Return how long a round is waited for (R18).  Where rounds take long because all are busy, it is longer: to
        begin again would make them busier."""
        timeout_s = self._limits.round_timeout_s
        return queue.since_s + max(timeout_s, _SLACK * min(self.round_s, timeout_s))

    def _hear(self, queue: KeyQueue, round_: Round, index: int, answer: m.Message | NoReply) -> Next:
        """Tell a round what an owner has answered."""
        if isinstance(answer, m.Accepted):
            return round_.on_accepted(index, Entry(answer.overlay))
        if isinstance(answer, m.Promise):
            return round_.on_promise(index, parse_promise(answer), self._clock.wall_ms())
        if isinstance(answer, m.Nack):
            return round_.on_nack(index, answer.promised)
        if isinstance(answer, NoReply):
            return Next.RETRY if answer is EXPIRED else round_.on_lost(index)
        if isinstance(answer, m.Refused):
            queue.complaint = answer.code
            queue.refusers |= 1 << index
        return round_.on_refused(index)

    def _finish(self, queue: KeyQueue, round_: Round, step: Next) -> None:
        """Tell the outcome of a round (R16, R17), and owe the owners the news."""
        key, placement = queue.key, queue.placement
        took_s = min(self._clock.monotonic_s() - queue.since_s, self._limits.round_timeout_s)  # not a pause
        self.round_s += _SMOOTHING * (took_s - self.round_s)
        identity = round_.operations[0].identity
        if step is Next.CHOSEN:
            self._registers.commit(key, round_.ballot, round_.record)
            self._commits.add(key, round_.ballot, placement)
            if identity != ANCHOR and queue.placement.epoch == self._peers.view.epoch:  # else others have promised it
                self._promises.keep(key, round_.cached_promise())
        elif round_.base_ballot:  # proved to be chosen: this replica may lag behind what was just told
            self._registers.commit(key, round_.base_ballot, round_.base)
            if identity:
                self._commits.remind(key, round_.base_ballot, placement)
        held = []
        for operation, result in zip(round_.operations, round_.results, strict=True):
            if result is LOCKED:
                if step is Next.CHOSEN:  # whatever was proposed with it before is dead by now
                    operation.may_be_chosen = False
                held.append(operation)
                continue
            if operation.is_explained:
                answered = [name for index, name in enumerate(self._peers.view.names) if round_.tally.yes >> index & 1]
                result.explanation = {"path": "round", "answered": answered, "repaired": []}
            if identity == ANCHOR and step is Next.CHOSEN:
                result.anchor = round_.anchor()
            operation.complete(result)
        if held:
            queue.holder = decode_txn_state((round_.record if round_.sent else round_.base).window).intent
            queue.put_back(held)
        queue.forget_failures()

    # -- rounds that fail

    def _retry(self, queue: KeyQueue, round_: Round) -> Steps:
        """Let the operations wait again, for a round above everything seen, after a random, growing pause (R18)."""
        queue.seen = max(queue.seen, round_.seen)
        queue.attempts += 1
        self._retried += 1
        code = self._why_hopeless(queue, round_)
        if not code:
            queue.complaint, queue.refusers = "", 0
            queue.put_back(queue.batch)
            queue.batch = []
            limits = self._limits
            longest_s = min(limits.backoff_max_s, limits.backoff_min_s * 2.0 ** min(queue.attempts, 16))
            yield longest_s * self._rng.random()
        elif code == "overloaded" and any(op.may_be_chosen and not op.is_read for op in queue.batch):
            yield _LAST_REFUSAL_S
        for index, answer in queue.rpc.take_replies():
            if not isinstance(answer, m.Accepted | NoReply):
                round_.on_refused(index)
        round_.clear_if_refused(queue.reached)  # if by now all have refused its record, it had no effect (R21)
        if code:
            yield from self._give_up(queue, code)

    def _why_hopeless(self, queue: KeyQueue, round_: Round) -> str:
        """Return why no other round can succeed now, as an error code; empty if one may."""
        voters = queue.placement.voters
        if not (voters.can_complete_round(self._peers.up) or voters.lacks_only_joining(self._peers.up)):
            return "quorum-unreachable"
        if round_.operations[0].identity == ANCHOR and round_.seen == round_.ballot:
            return "quorum-unreachable"  # one of all N is silent: who waits for the key must not wait for that
        if voters.can_complete_round(~queue.refusers):
            return ""
        horizon_ms = self._clock.wall_ms() + self._limits.max_offset_ms
        if queue.complaint == "clock-skew" and ballot_ms(round_.ballot) > horizon_ms:
            queue.seen = NO_BALLOT  # it was another's ballot, from a clock far ahead, that we had outbid (R5)
            return ""
        return queue.complaint if queue.complaint in ("overloaded", "clock-skew") else ""

    def _give_up(self, queue: KeyQueue, code: str) -> Steps:
        """Answer a batch that cannot be run now: not applied, or unknown where an accept may still be chosen (R21)."""
        for operation in queue.batch:
            fail(operation, code)
        queue.forget_failures()
        if queue.waiting:
            yield 0.0  # what waits may have to be given up just as fast

    def on_internal_error(self, queue: KeyQueue) -> None:
        """Give up what the key works on; operations that shared it try again one by one, so that the one which is to
        blame fails alone."""
        queue.rpc.end()
        operations, queue.batch = [op for op in queue.batch if op.on_result is not None], []
        if len(operations) > 1:
            for operation in operations:
                operation.min_replies = (
                    operation.min_replies or 1
                )  # it goes alone, and asks for nothing beyond the quorum
            queue.put_back(operations)
        else:
            for operation in operations:
                fail(operation, "internal")
        queue.forget_failures()
        if not queue.is_starting:
            queue.is_starting = True
            self._timers.call_soon(partial(self._start, queue))

    # -- time

    def tick(self, now_s: float) -> None:
        """Answer what is past its deadline, and give up rounds that are silent (R18)."""
        now_ms = self._clock.wall_ms()
        for queue in list(self._queues.values()):
            try:
                queue.waiting = [
                    op for op in queue.waiting if op.deadline_ms >= now_ms or not self._end_if_late(queue, op)
                ]
                if queue.intends or queue.is_held:
                    queue.give_up("deadline-exceeded", now_ms)
                    if queue.is_held and queue.is_idle:
                        del self._queues[queue.key]
                        continue
                for operation in queue.batch:
                    # a later attempt may have come long after its deadline, to find out what became of it
                    is_patient = operation.attempt > 1 and queue.attempts < _LATE_ROUNDS
                    if operation.deadline_ms < now_ms and not is_patient:
                        _expire(operation)
                is_read_for_nobody = queue.until_s == inf and not any(op.on_result for op in queue.batch)
                if queue.until_s < now_s or (queue.batch and is_read_for_nobody):
                    queue.until_s = inf
                    queue.rpc.notify((-1, EXPIRED))
            except Exception as defect:
                self._rpcs.errors.take(defect, queue)

    def fail_all(self) -> None:
        """Answer everything that is still open; called when a drain has taken too long."""
        for queue in list(self._queues.values()):
            for operation in (*queue.waiting, *queue.intends.values(), *queue.endings, *queue.batch):
                _expire(operation)


def _are_reads(operations: list[Operation]) -> bool:
    """Return whether all of them can be answered without a round: reads that ask for no identity round."""
    for operation in operations:  # noqa: SIM110 - a generator costs more than one read
        if not operation.is_read or operation.identity >= ACCEPT_AGAIN:
            return False
    return True


def _expire(operation: Operation) -> None:
    """Answer an operation that is worked on at its deadline; the round, which may still run it, finds nobody
    waiting."""
    if operation.is_read or not operation.may_be_chosen:
        operation.deadline_ms = 0  # the change function must not run it any more
    fail(operation, "deadline-exceeded")
