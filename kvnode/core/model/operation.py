"""A strong `Operation` on one key, as its coordinator queues it, and the `Result` that a Paxos round produces for it.

There are four kinds of operation:

    a read                    has no `steps`; see `read_operation`
    a write                   has one or more `steps`, each an `Edit`
    a step of a transaction   has a `txn_step`, such as a prewrite
    an identity read          has an `identity`: the node itself needs a round that changes no value

An operation's inputs (version checks, content and absolute expiry time) are fixed before the first attempt and stay the
same in every retry (R16, R63). An operation can therefore be proposed in several Paxos rounds and still take effect
only once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Final, Protocol

from kvclient.wire.values import Version
from kvclient.wire.write_flags import is_converted
from kvnode.core.model.edit import Edit
from kvnode.core.model.value_object import ValueObject


class TxnStep(Protocol):
    """A two-phase commit step that runs on one key; see `kvnode.core.txn.participant`."""

    def do(self, key: Any, operation: Operation) -> Result:
        """Run this two-phase commit step during a Paxos round, and return its result.

        `key` is the key's `WorkingState`, which the step may modify.
        """


class Operation:
    """A strong read, mutation or transaction step that is queued for a key at its coordinator."""

    __slots__ = (
        "attempt",
        "created_at_ms",
        "deadline_ms",
        "first_incomplete",
        "identity",
        "is_explained",
        "is_read",
        "may_add_row",
        "may_be_chosen",
        "min_replies",
        "on_result",
        "runs_alone",
        "sequence",
        "series",
        "steps",
        "txn_step",
        "was_proposed",
    )

    def __init__(
        self,
        steps: tuple[Edit, ...],
        series: bytes,
        sequence: int,
        attempt: int,
        first_incomplete: int,
        created_at_ms: int,
        deadline_ms: int,
        on_result: Callable[[Result], None] | None = None,
        txn_step: TxnStep | None = None,
    ) -> None:
        self.steps = steps
        self.txn_step = txn_step
        """The two-phase commit step that this operation performs, or None if it is not part of a transaction."""
        self.is_read = not steps and txn_step is None
        """Whether the operation changes nothing, and therefore needs no deduplication."""
        self.series = series
        """With `sequence`, the operation id, by which retries are deduplicated (R23). A read has none."""
        self.sequence = sequence
        self.attempt = attempt
        """How often the client has sent the operation, including this time."""
        self.first_incomplete = first_incomplete
        """The client has the results of its series below this sequence, so the key may forget them (R23)."""
        self.created_at_ms = created_at_ms
        self.deadline_ms = deadline_ms
        self.on_result = on_result
        """The callback that receives the result, or None once `complete` has called it."""
        self.was_proposed = False
        """Whether this coordinator has included the operation in an Accept."""
        self.may_be_chosen = False
        """Whether such an Accept may still be chosen. If so, NOT_APPLIED must not be reported."""
        self.is_explained = False
        """Whether the result of a read should include an explanation."""
        self.may_add_row = True
        """False if this delete must fail on a key without a record, because disks are full (R110)."""
        self.identity = 0
        """For an identity read, its purpose: RESOLVE, ACCEPT_AGAIN, REWRITE or EVICT. Otherwise 0."""
        self.runs_alone = False
        """Whether the operation shares its round with no other."""
        self.min_replies = 0
        """Number of replies to wait for if the caller wants more than a quorum, and otherwise 0 (R27).

        Only operations with the same value share a round.
        """

    @property
    def name(self) -> tuple[bytes, int]:
        """The operation id (series and sequence), which is the same in every attempt."""
        return self.series, self.sequence

    def complete(self, result: Result) -> None:
        """Pass `result` to the operation's callback. Later calls do nothing."""
        callback, self.on_result = self.on_result, None
        if callback is not None:
            callback(result)

    @property
    def has_supplied_id(self) -> bool:
        """Whether the application supplied this write's id. A client's own sequence numbers start at 1 (R23)."""
        return self.first_incomplete == 0

    @property
    def is_converted(self) -> bool:
        """Whether this write stands for an eventual one that a node has refused (R244)."""
        return is_converted(self.first_incomplete)

    @property
    def is_first_try(self) -> bool:
        """True if this is the client's first attempt, and no Paxos round has proposed the operation yet."""
        return self.attempt == 1 and not self.was_proposed


# Kinds of identity rounds, which leave the value unchanged.
RESOLVE: Final = 1
"""A kind of internal Paxos round that ensures that a key's latest record is chosen. It changes no value.

The round sends an Accept only if the promises do not already prove that the record is chosen (R32).
"""
ACCEPT_AGAIN: Final = 2
"""A kind of internal Paxos round that proposes a key's latest value again, unchanged, at a new ballot (R12)."""
REWRITE: Final = 3
"""A kind of internal Paxos round with which the purge frees a value, or makes the replicas' rows equal (R271).

It is like ACCEPT_AGAIN, but its ballot is never a cached one, and it replaces a settled tombstone with a placeholder.
"""
EVICT: Final = 4
"""A kind of internal Paxos round that evicts a key by making its value expire immediately (R131).

The round has no effect if the key has been written since it was selected for eviction.
"""


def identity_read(
    kind: int, min_replies: int, now_ms: int, timeout_s: float, callback: Callable[[Result], None]
) -> Operation:
    """Return an internal read operation that forces a Paxos round on a key.

    `kind` is the purpose of the round: RESOLVE, ACCEPT_AGAIN, REWRITE or EVICT. `min_replies` is the number of replicas
    that must accept, and 0 means a quorum.
    """
    operation = read_operation(now_ms, 1000 * round(timeout_s), callback, min_replies)
    operation.runs_alone = min_replies > 0
    operation.identity = kind
    return operation


def read_operation(now_ms: int, timeout_ms: int, callback: Callable[[Result], None], min_replies: int = 0) -> Operation:
    """Return a strong read operation that passes its result to `callback`."""
    operation = Operation(
        (),
        series=b"",
        sequence=0,
        attempt=1,
        first_incomplete=0,
        created_at_ms=now_ms,
        deadline_ms=now_ms + timeout_ms,
        on_result=callback,
    )
    operation.min_replies = min_replies
    return operation


# The kinds of `Result`.
VALUE: Final = "value"
APPLIED: Final = "applied"
CONFLICT: Final = "conflict"
NOT_APPLIED: Final = "not applied"
UNKNOWN: Final = "unknown"
FENCED: Final = "fenced"


class Result(ValueObject):
    """The result of one operation in a Paxos round. It may be reported only once the round's value is chosen.

    The fields depend on `kind`:
    - VALUE, CONFLICT: `body` is the key's encoded value, which has no content if the key is absent.
    - APPLIED: `payload` is the new version, or the current one if nothing changed. For an integer add, it also carries
      the sum. For a CRDT operation, or a read in a transaction, it is the whole encoded value.
    - NOT_APPLIED: `code` is the error code, and `is_final` means that no other attempt took effect either.
    - FENCED: the transaction's tries up to number `run` are aborted, and can never commit.
    """

    __slots__ = (
        "body", "code", "expires_at_ms", "explanation", "is_final", "is_repeated", "kind", "payload", "run",
        "text",
    )  # fmt: skip
    __match_args__: ClassVar[tuple[str, ...]] = (
        "kind", "payload", "body", "code", "is_final", "explanation", "run", "text", "expires_at_ms",
        "is_repeated",
    )  # fmt: skip

    def __init__(
        self,
        kind: str,
        payload: bytes = b"",
        body: bytes = b"",
        code: str = "",
        is_final: bool = False,
        explanation: dict[str, Any] | None = None,
        run: int = 0,
        text: str = "",
        expires_at_ms: int = 0,
        is_repeated: bool = False,
    ) -> None:
        self.kind = kind
        self.payload = payload
        self.body = body
        self.code = code
        self.is_final = is_final
        self.explanation = explanation
        self.run = run
        self.text = text
        """For NOT_APPLIED, an error message that replaces the default one for `code`, or ""."""
        self.expires_at_ms = expires_at_ms
        """The key's expiry time in Unix milliseconds, for a write that kept the existing expiry time (R106).

        The result includes this time because the client cannot compute it from its own request.
        """
        self.is_repeated = is_repeated
        """Whether an earlier attempt has applied this write, perhaps with another value (R283)."""

    @property
    def version(self) -> Version:
        """The key's new version, for an APPLIED result.

        Do not use this after an integer add, a CRDT operation or a read in a transaction. The `payload` of those
        results may hold more than a version.
        """
        return Version(self.payload)


LOCKED: Final = Result("held")
"""Result of an operation that did not run and must wait: the key is locked (R54), or the round is full (R221)."""
