"""What waits for one key at its coordinator, and who goes first.

Decides: which operations share what comes next (R14), and who waits for a transaction that holds the key (R54): it goes
first itself, then what ends one; of those that want to hold the key the oldest, once the others have had their turn.
Leaves to others: rounds and reads (`strong`), and how a transaction ends (`holds`).
"""

from __future__ import annotations

from math import inf
from typing import Final, Protocol

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.cluster.rpc import Rpc
from kvnode.cluster.view import Placement
from kvnode.core.model.intents import Intent, TxnId
from kvnode.core.model.operation import FENCED, NOT_APPLIED, UNKNOWN, Operation, Result
from kvnode.core.txn.participant import CheckTxnStatus, CommitPrimary, Prewrite, ResolveIntent

BATCH_MAX: Final = 256
"""Operations of one round: bounds the record's window growth and the time of one turn."""
FOR_EVER_MS: Final = 1 << 62
_UNKNOWN: Final = Result(UNKNOWN, code="in doubt")


class QueueOwner(Protocol):
    """The component that runs rounds for the operations in a `KeyQueue`."""

    def current_intent(self, queue: KeyQueue) -> Intent | None:
        """Return the intent that locks the queue's key, or None."""

    def on_internal_error(self, queue: KeyQueue) -> None:
        """Fail the operations of the running round after an internal error."""


class KeyQueue:
    """The operations that wait for a key, and those that are worked on."""

    __slots__ = (
        "attempts",
        "batch",
        "complaint",
        "endings",
        "holder",
        "intends",
        "is_held",
        "is_starting",
        "key",
        "placement",
        "reached",
        "refusers",
        "rpc",
        "seen",
        "since_s",
        "strong",
        "until_s",
        "waiting",
    )  # fmt: skip

    def __init__(self, strong: QueueOwner, key: bytes, placement: Placement) -> None:
        self.strong = strong
        self.key = key
        self.placement = placement
        self.rpc: Rpc
        self.waiting: list[Operation] = []
        self.intends: dict[TxnId, Operation] = {}
        """Transactions that want to hold the key, each with its latest run."""
        self.endings: list[Operation] = []
        """What ends a transaction, here or elsewhere: it never waits for one."""
        self.is_held = False
        """True: nothing runs, and all that waits waits for a transaction."""
        self.holder: Intent | None = None
        """Whose intent a round has met, until something has ended one."""
        self.batch: list[Operation] = []
        """What the round or read that runs is for."""
        self.since_s: float
        self.until_s = inf
        """When the round that runs is given up.  Answers that come later may still clear its operations of doubt."""
        self.is_starting = False
        self.reached = placement.members
        """Acceptors that were sent the round's record, as bits."""
        self.attempts = 0
        """Rounds that have failed since the last that did not."""
        self.seen: Ballot = NO_BALLOT
        """The greatest ballot that they have met."""
        self.complaint = ""
        """Code with which a replica refused to take part in the round, if one did."""
        self.refusers = 0
        """Those that did, as bits."""

    def forget_failures(self) -> None:
        """Begin the next round as if there had been none."""
        self.attempts, self.seen, self.complaint, self.refusers = 0, NO_BALLOT, "", 0

    def on_internal_error(self) -> None:
        """Let the operations that are worked on answer for what was raised."""
        self.strong.on_internal_error(self)

    # -- what comes

    @property
    def is_idle(self) -> bool:
        """True if nothing waits."""
        return not (self.waiting or self.intends or self.endings)

    def add_part(self, operation: Operation, intends_max: int) -> None:
        """Take what a transaction wants of the key.

        Of one transaction only the latest run waits to hold it: another would do so in the end, and nobody would work
        on it.  One that holds it already is never refused for a full queue: it is full of those who wait for that one.
        """
        part, name = operation.part, operation.name
        if isinstance(part, Prewrite):
            self._fence(name, part.run)
            if (later := self.intends.get(name)) is not None:
                assert isinstance(later.part, Prewrite)
                operation.complete(Result(FENCED, run=later.part.run))
            elif len(self.intends) >= intends_max and not self._is_held_by(name):
                operation.complete(Result(NOT_APPLIED, code="overloaded"))
            else:
                self.intends[name] = operation
        elif isinstance(part, CheckTxnStatus | ResolveIntent):
            if isinstance(part, ResolveIntent) and not part.is_applied:
                self._fence(name, part.run)
            self.endings.append(operation)
        else:
            self.waiting.append(operation)

    def _is_held_by(self, name: TxnId) -> bool:
        intent = self.strong.current_intent(self)
        return intent is not None and intent.name == name

    def _fence(self, name: TxnId, run: int) -> None:
        """Answer a transaction that waits to hold the key with a run up to this one."""
        waiting = self.intends.get(name)
        if waiting is not None and isinstance(waiting.part, Prewrite) and waiting.part.run <= run:
            del self.intends[name]
            waiting.complete(Result(FENCED, run=waiting.part.run))

    def put_back(self, operations: list[Operation]) -> None:
        """Let operations wait again, before the others."""
        plain = [operation for operation in operations if operation.part is None]
        if len(plain) < len(operations):
            for operation in operations:
                if operation.part is not None and operation.on_result is not None:
                    self.add_part(operation, len(self.intends) + 1)
        self.waiting[:0] = plain

    # -- who goes first

    def take_all(self) -> None:
        """Take what shares a round; one that wants to hold the key comes last in it, and the oldest of them first."""
        self.batch, self.waiting = self.waiting, []
        if len(self.batch) > 1:
            count = batch_size(self.batch)
            self.batch, self.waiting = self.batch[:count], self.batch[count:]
        if self.intends and not (self.batch and self.batch[0].min_replies):
            self.batch.append(self.intends.pop(min(self.intends, key=lambda name: _age(self.intends[name]))))

    def take_while_locked(self, intent: Intent) -> None:
        """Take what a transaction that holds the key lets pass: itself, and readers if it only checks."""
        own = self.intends.pop(intent.name, None)
        self.batch = [own] if own is not None else []
        if own is None and not intent.body and self.holder is None:
            self.batch = [each for each in self.waiting if each.is_read and not each.min_replies]
            self.waiting = [each for each in self.waiting if not each.is_read or each.min_replies]

    def has_older(self, intent: Intent) -> bool:
        """Return whether an older transaction waits for the one that holds the key."""
        return any(
            _age(each) < intent.priority for each in (*self.waiting, *self.intends.values()) if each.part is not None
        )

    # -- who has waited for too long

    def give_up(self, code: str, before_ms: int = FOR_EVER_MS) -> None:
        """Answer what waits for a transaction, if its deadline is past."""
        for operation in (*self.intends.values(), *(self.waiting if self.is_held else ())):
            if operation.deadline_ms < before_ms:
                fail(operation, code)
        self.intends = {name: each for name, each in self.intends.items() if each.on_result is not None}
        self.waiting = [each for each in self.waiting if each.on_result is not None]


def batch_size(waiting: list[Operation]) -> int:
    """Return how many operations share what comes next.  One that asks for more replicas than a quorum goes alone: the
    others must not wait for those, nor fail without them."""
    if waiting and waiting[0].min_replies:
        return 1
    for index, operation in enumerate(waiting):
        if operation.min_replies or index == BATCH_MAX:
            return index
    return len(waiting)


def _age(operation: Operation) -> tuple[int, bytes, int]:
    """Return what orders transactions, as `Intent.age` does."""
    since_ms = operation.part.since_ms if isinstance(operation.part, Prewrite | CommitPrimary) else FOR_EVER_MS
    return since_ms, operation.series, operation.sequence


def fail(operation: Operation, code: str, *, is_final: bool = False) -> None:
    """Give an operation up: unknown if an accept of it may still be chosen, else not applied (R21)."""
    if operation.may_be_chosen and not operation.is_read:
        operation.complete(_UNKNOWN)
    else:
        operation.complete(Result(NOT_APPLIED, code=code, is_final=is_final))
