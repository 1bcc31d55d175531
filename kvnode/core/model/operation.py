"""An operation on one key as a coordinator holds it, and the result that it gets from a round (`change`, `proposer`).

The inputs of a change function are fixed here before its first attempt, and stay the same in every retry: version
checks, content, absolute expiry (R16, R63).  The function may then run several times, in several rounds, with one
effect.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Final, Protocol

from kvclient.wire.messages import CHECK_ABSENT, CHECK_ETAG, CHECK_NONE
from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, Version
from kvnode.core.model.crdt import CrdtOp
from kvnode.core.model.value_object import ValueObject

__all__ = ["CHECK_ABSENT", "CHECK_ETAG", "CHECK_NONE", "Edit", "Operation", "Result"]


class Edit(ValueObject):
    """One change of an operation.  A transaction on one key has several; all of them hold, or none is done."""

    __slots__ = ("amount", "check", "content", "crdt_op", "expires_at_ms", "least", "only_checks", "version")
    __match_args__: ClassVar[tuple[str, ...]] = (
        "check", "version", "content", "expires_at_ms", "amount", "least", "crdt_op", "only_checks",
    )  # fmt: skip

    def __init__(
        self,
        check: int,
        version: Version,
        content: bytes,
        expires_at_ms: int,
        amount: int | None = None,
        least: int = 0,
        crdt_op: CrdtOp | None = None,
        only_checks: bool = False,
    ) -> None:
        self.check = check
        """CHECK_NONE, CHECK_ETAG (the current version must be `version`), or CHECK_ABSENT (the key must not exist)."""
        self.version = version
        """For CHECK_ETAG; empty if the ETag could not be parsed, which no version equals."""
        self.content = content
        """The new content; empty deletes."""
        self.expires_at_ms = expires_at_ms
        """0: never.  Of an add: if there was no value yet, whose expiry it keeps (R72)."""
        self.amount = amount
        """What an add adds to the integer that stands there; then `content` is empty."""
        self.least = least
        """The least sum that it may make."""
        self.crdt_op = crdt_op
        """What it does to a value that merges; then it is the only step, and has no content of its own (R87)."""
        self.only_checks = only_checks


class TxnStep(Protocol):
    """What an operation is of a transaction over several keys (`parts`)."""

    def do(self, key: Any, operation: Operation) -> Result:
        """Do it in a round."""


class Operation:
    """A strong operation that waits for a key at its coordinator: a read (no steps) or a mutation.

    `series`, `sequence`, `attempt` and `first_open` identify a mutation (R23).  `was_proposed`: it was in an accept of
    this coordinator.  `may_be_chosen`: such an accept may still be chosen, so "not applied" can no longer be said.
    `is_read`: it has no steps, so it needs no window.  `is_explained`: a read whose result should say how it came
    about.  `on_result` takes the result.  `identity`: it is a read that nobody asked for, run for its round.
    """

    __slots__ = (
        "attempt",
        "created_at_ms",
        "deadline_ms",
        "first_incomplete",
        "identity",
        "is_explained",
        "is_read",
        "may_be_chosen",
        "min_replies",
        "on_result",
        "part",
        "sequence",
        "series",
        "steps",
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
        part: TxnStep | None = None,
    ) -> None:
        self.steps = steps
        self.part = part
        """What it is of a transaction over several keys, if anything."""
        self.is_read = not steps and part is None
        self.series = series
        self.sequence = sequence
        self.attempt = attempt
        self.first_incomplete = first_incomplete
        self.created_at_ms = created_at_ms
        self.deadline_ms = deadline_ms
        self.on_result = on_result
        self.was_proposed = False
        self.may_be_chosen = False
        self.is_explained = False
        self.identity = 0
        self.min_replies = 0
        """Answers that are wanted beyond a quorum's (R27): then it shares no round.  0: the quorum's."""

    @property
    def name(self) -> tuple[bytes, int]:
        """Series and sequence: the same in every attempt."""
        return self.series, self.sequence

    def complete(self, result: Result) -> None:
        """Tell whoever waits for the operation, once."""
        tell, self.on_result = self.on_result, None
        if tell is not None:
            tell(result)

    @property
    def is_first_try(self) -> bool:
        """True while no attempt of this operation, here or elsewhere, can have been in an accept."""
        return self.attempt == 1 and not self.was_proposed


# Kinds of identity rounds
RESOLVE: Final = 1
"""What was found becomes known as chosen, by whatever proves it (R32)."""
ACCEPT_AGAIN: Final = 2
"""It is accepted again, at the round's own ballot, by a quorum (R12)."""
ANCHOR: Final = 3
"""A tombstone is accepted at the round's own ballot by all N; anything else is left as it is (R35)."""


def identity_read(kind: int, wanted: int, now_ms: int, timeout_s: float, then: Callable[[Result], None]) -> Operation:
    """Return the operation of an identity round: a read that nobody asked for.  `wanted`: how many must accept (0: a
    quorum)."""
    operation = read_operation(now_ms, 1000 * round(timeout_s), then, wanted)
    operation.identity = kind
    return operation


def read_operation(now_ms: int, timeout_ms: int, then: Callable[[Result], None], wanted: int = 0) -> Operation:
    """Return a strong read."""
    operation = Operation((), b"", 0, 1, 0, now_ms, now_ms + timeout_ms, then)
    operation.min_replies = wanted
    return operation


# Kinds of results
VALUE: Final = "value"
APPLIED: Final = "applied"
CONFLICT: Final = "conflict"
NOT_APPLIED: Final = "not applied"
UNKNOWN: Final = "unknown"
FENCED: Final = "fenced"


class Result(ValueObject):
    """What a round says to one operation; it may be told only when the round's evidence is in.

    VALUE and CONFLICT carry the current `body` (without content: absent), APPLIED the new `version`
    (empty: nothing to change; of what adds to a value that merges, or removes from it, the body), NOT_APPLIED an error
    `code`; `is_final` then says that no other attempt of the operation took effect.  FENCED: no run of a transaction up
    to `run` has an effect.
    """

    __slots__ = ("anchor", "body", "code", "explanation", "is_final", "kind", "run", "version")
    __match_args__: ClassVar[tuple[str, ...]] = (
        "kind", "version", "body", "code", "is_final", "explanation", "anchor", "run",
    )  # fmt: skip

    def __init__(
        self,
        kind: str,
        version: Version = NO_VERSION,
        body: bytes = b"",
        code: str = "",
        is_final: bool = False,
        explanation: dict[str, Any] | None = None,
        anchor: Ballot = NO_BALLOT,
        run: int = 0,
    ) -> None:
        self.kind = kind
        self.version = version
        self.body = body
        self.code = code
        self.is_final = is_final
        self.explanation = explanation
        self.anchor = anchor
        """Of a BURY: the one ballot at which all N have accepted the tombstone; none if it was no such thing."""
        self.run = run


LOCKED: Final = Result("held")
"""A transaction holds the key: the operation was not run, and waits (R54)."""
