"""The queue of strong operations for one key at its coordinator: batching, and ordering around transactions.

Queued operations share the next Paxos round or read (R14). While a transaction's intent locks the key (R54), only that
transaction and the steps that end a transaction may run. Of the transactions that wait to lock the key, the oldest goes
first, after the plain operations of the same batch.

`rounds` runs the batches, and `txn.intent_resolver` resolves intents.
"""

from __future__ import annotations

from math import inf
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.core.model.intents import Intent, TxnId
from kvnode.core.model.operation import FENCED, NOT_APPLIED, UNKNOWN, Operation, Result
from kvnode.core.paxos.proposer import ReplicaState, Round
from kvnode.core.txn.participant import CheckTxnStatus, CommitPrimary, Prewrite, ResolveIntent
from kvnode.server import messages as m
from kvnode.server.cluster.batching import KeyRpc
from kvnode.server.cluster.no_reply import NoReply
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.strong.reads import Reading

BATCH_MAX: Final = 256
"""Maximum number of operations in one round. Limits the growth of the deduplication table and the time for which one
round blocks the event loop.
"""
NO_DEADLINE_MS: Final = 1 << 62
_UNKNOWN: Final = Result(UNKNOWN, code=codes.IN_DOUBT)
_NO_PREWRITES: Final[dict[TxnId, Operation]] = {}
_NO_ENDINGS: Final[list[Operation]] = []
"""Shared by the queues without transactions, which are nearly all. `add_part` replaces them before it adds anything."""


class QueueOwner:
    """Base class of the component that runs rounds for the operations in a `KeyQueue`."""

    def current_intent(self, queue: KeyQueue) -> Intent | None:
        """Return the intent that locks the queue's key, or None."""
        raise NotImplementedError

    def on_reply(self, queue: KeyQueue, index: int, reply: m.Message | NoReply) -> None:
        """Pass a reply of node `index` to the running round or read."""
        raise NotImplementedError

    def on_ack(self, queue: KeyQueue, index: int, ack: bytes) -> None:
        """Pass an acknowledgement of node `index` to the running round or read."""
        raise NotImplementedError

    def on_internal_error(self, queue: KeyQueue) -> None:
        """Fail the operations of the running round after an internal error."""
        raise NotImplementedError


class KeyQueue(KeyRpc):
    """The strong operations that wait for one key, and the batch that is currently running."""

    __slots__ = (
        "attempts", "batch", "endings", "has_timed_out", "holder", "is_blocked", "is_paused", "is_starting", "key",
        "known", "placement", "prewrites", "reading", "refusers", "rejection_code", "round", "seen", "since_s",
        "strong", "until_s", "uses_reserve", "waiting",
    )  # fmt: skip

    def __init__(self, strong: QueueOwner, key: bytes, placement: Placement) -> None:
        KeyRpc.__init__(self, placement.epoch)
        self.strong = strong
        self.key = key
        self.placement = placement
        self.waiting: list[Operation] = []
        self.prewrites = _NO_PREWRITES
        """The prewrite of each transaction that waits to lock the key; only that of its latest try is kept."""
        self.endings = _NO_ENDINGS
        """Status checks and intent resolutions. They end transactions, so they never wait for one."""
        self.is_blocked = False
        """True if no batch is running and all queued operations are blocked by a transaction's intent."""
        self.holder: Intent | None = None
        """The transaction intent that a round found on the key. Cleared after a status check or intent resolution."""
        self.batch: list[Operation] = []
        """The operations of the running round or read."""
        self.round: Round | None = None
        """The running round. After it has failed, it is kept during the pause that follows, for its late replies."""
        self.reading: Reading | None = None
        self.known: ReplicaState | None = None
        """The promise that an acknowledgement of the round's Prepare stands for."""
        self.since_s = 0.0
        self.until_s = inf
        """Monotonic time at which the running round times out."""
        self.is_paused = False
        """True while the queue waits for a timer."""
        self.is_starting = False
        self.attempts = 0
        """Number of consecutive failed rounds."""
        self.has_timed_out = False
        """True if one of those rounds timed out without being preempted."""
        self.seen: Ballot = NO_BALLOT
        """The highest ballot encountered by the failed rounds."""
        self.rejection_code = ""
        """The code with which a replica rejected the round, or ""."""
        self.uses_reserve = False
        """True once full disks have rejected a round of reads and deletes, which is then retried in the reserve."""
        self.refusers = 0
        """Bitmask of the replicas that rejected the round."""

    def end_batch(self) -> None:
        """Forget the running round or read, and drop further replies to it."""
        self.end()
        self.round = None
        self.reading = None
        self.until_s = inf
        self.is_paused = False

    def forget_failures(self) -> None:
        """Reset the retry state, so that the next round starts afresh."""
        self.uses_reserve = self.has_timed_out = False
        self.attempts, self.seen, self.rejection_code, self.refusers = 0, NO_BALLOT, "", 0

    def on_reply(self, index: int, reply: m.Message | NoReply) -> None:
        """Pass a reply to the owner."""
        self.strong.on_reply(self, index, reply)

    def on_ack(self, index: int, ack: bytes) -> None:
        """Pass an acknowledgement to the owner."""
        self.strong.on_ack(self, index, ack)

    def on_internal_error(self) -> None:
        """Fail or retry the running batch after an internal error."""
        self.strong.on_internal_error(self)

    # -- enqueueing

    @property
    def is_idle(self) -> bool:
        """True if no operation is queued."""
        return not (self.waiting or self.prewrites or self.endings)

    def add_part(self, operation: Operation, prewrites_max: int) -> None:
        """Queue a step of a multi-key transaction.

        Only the latest run (retry) of a transaction may wait to lock the key: an earlier run would eventually get the
        lock with no coordinator to release it. A transaction that already holds the lock is exempt from
        `prewrites_max`, because the queued prewrites are waiting for it.
        """
        part, name = operation.part, operation.name
        self.prewrites, self.endings = self.prewrites or {}, self.endings or []
        if isinstance(part, Prewrite):
            self._fence(name, part.run)
            if (later := self.prewrites.get(name)) is not None:
                # mark: prewrite-behind-later-run
                assert isinstance(later.part, Prewrite)
                operation.complete(Result(FENCED, run=later.part.run))
            elif len(self.prewrites) >= prewrites_max and not self._is_locked_by(name):
                operation.complete(Result(NOT_APPLIED, code=codes.OVERLOADED))
            else:
                self.prewrites[name] = operation
        elif isinstance(part, CheckTxnStatus | ResolveIntent):
            if isinstance(part, ResolveIntent) and not part.is_applied:
                self._fence(name, part.run)
            self.endings.append(operation)
        else:
            self.waiting.append(operation)

    def _is_locked_by(self, name: TxnId) -> bool:
        intent = self.strong.current_intent(self)
        return intent is not None and intent.name == name

    def _fence(self, name: TxnId, run: int) -> None:
        """Reply FENCED (aborted) to the transaction's queued prewrite, if its run (try) number is at most `run`."""
        waiting = self.prewrites.get(name)
        if waiting is not None and isinstance(waiting.part, Prewrite) and waiting.part.run <= run:
            # mark: queued-prewrite-fenced
            del self.prewrites[name]
            waiting.complete(Result(FENCED, run=waiting.part.run))

    def requeue(self, operations: list[Operation]) -> None:
        """Requeue `operations`; plain operations go to the front of the queue."""
        plain = [operation for operation in operations if operation.part is None]
        if len(plain) < len(operations):
            for operation in operations:
                if operation.part is not None and operation.on_result is not None:
                    self.add_part(operation, len(self.prewrites) + 1)
        self.waiting[:0] = plain

    # -- batching

    def take_all(self) -> None:
        """Move the next operations into `batch`, followed by the prewrite of the oldest waiting transaction."""
        empty = [] if self.batch else self.batch  # a new queue's batch is empty, which saves an allocation
        self.batch, self.waiting = self.waiting, empty
        if len(self.batch) > 1:
            count = batch_size(self.batch)
            self.batch, self.waiting = self.batch[:count], self.batch[count:]
        if self.prewrites and not (self.batch and self.batch[0].min_replies):
            self.batch.append(self.prewrites.pop(min(self.prewrites, key=lambda name: _priority(self.prewrites[name]))))

    def take_while_locked(self, intent: Intent) -> None:
        """Move the operations that may run despite `intent` into `batch`.

        A waiting prewrite of the intent's own transaction runs alone. If there is none, reads may run, provided that
        the intent only checks the key and does not write it.
        """
        own = self.prewrites.pop(intent.name, None)
        self.batch = [own] if own is not None else []
        if own is None and not intent.body and self.holder is None:
            self.batch = [each for each in self.waiting if each.is_read and not each.min_replies]
            self.waiting = [each for each in self.waiting if not each.is_read or each.min_replies]

    def has_older(self, intent: Intent) -> bool:
        """Return whether a transaction older than the owner of `intent` is waiting for the key."""
        return any(
            _priority(each) < intent.priority
            for each in (*self.waiting, *self.prewrites.values())
            if each.part is not None
        )

    # -- timeouts

    def give_up(self, code: str, before_ms: int = NO_DEADLINE_MS) -> None:
        """Fail the blocked operations and prewrites whose deadline is before `before_ms` (by default, all of them)."""
        for operation in (*self.prewrites.values(), *(self.waiting if self.is_blocked else ())):
            if operation.deadline_ms < before_ms:
                # mark: blocked-operation-fails
                fail(operation, code)
        self.prewrites = {name: each for name, each in self.prewrites.items() if each.on_result is not None}
        self.waiting = [each for each in self.waiting if each.on_result is not None]


def batch_size(waiting: list[Operation]) -> int:
    """Return how many operations at the front of `waiting` share the next round or read.

    An operation that requires more replicas than a quorum runs alone, so that the others neither wait for those
    replicas nor fail without them.
    """
    if waiting and waiting[0].min_replies:
        return 1
    for index, operation in enumerate(waiting):
        if operation.min_replies or index == BATCH_MAX:
            return index
    return len(waiting)


def _priority(operation: Operation) -> tuple[int, bytes, int]:
    """Return the wound-wait priority of an operation's transaction, like `Intent.priority`; lower is older."""
    since_ms = operation.part.since_ms if isinstance(operation.part, Prewrite | CommitPrimary) else NO_DEADLINE_MS
    return since_ms, operation.series, operation.sequence


def fail(operation: Operation, code: str, *, is_final: bool = False, result: Result | None = None) -> None:
    """Fail an operation: as unknown if its Accept may still be chosen, and otherwise as not applied (R21).

    `result`, if given, replaces the plain "not applied" result with `code`.
    """
    if operation.may_be_chosen and not operation.is_read:
        # mark: operation-fails-in-doubt
        operation.complete(_UNKNOWN)
    else:
        operation.complete(result or Result(NOT_APPLIED, code=code, is_final=is_final))
