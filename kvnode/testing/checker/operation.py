"""The unit of a history: one call on one key, with the request, the response and their times.

The short names `f`, "ok", "fail" and "info" are those of Jepsen's histories.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf
from typing import Final, Literal, get_args

Function = Literal["read", "write", "cas", "create", "delete", "incr", "exists", "touch", "pop", "update", "compute"]
"""The kinds of operation. docs/development/formats.md says how each call of the client is recorded."""
Mode = Literal["strong", "quorum", "eventual"]
Status = Literal["ok", "fail", "info"]
"""It is "ok" after a definite response, "fail" if the call had no effect, and "info" if its outcome is unknown."""
Value = str | int | None
"""A key's value; None means absent. Workloads write each value only once, which makes the checkers fast and precise."""

FUNCTIONS: Final = frozenset(get_args(Function))
MODES: Final = frozenset(get_args(Mode))
RETURNS_VALUE: Final = ("read", "incr", "exists", "pop", "update")
"""The functions whose success sets `saw`."""
ANY_ETAG: Final = "*"
"""The `etag` of an `incr` that requires the key to exist."""
KEEP_TTL: Final = -1
"""The `ttl_ms` of a write that keeps the key's expiry."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation as its client observed it.

    `value` and `etag` are the request: the value to write (for `incr`, the amount) and the expected ETag. `saw` and
    `saw_etag` are the response: the value read, the result of a write, or the current value that failed a condition.
    `result` is False if a condition failed (CONFLICT), in which case nothing was written.
    """

    index: int
    process: int
    f: Function
    key: str
    value: Value = None
    etag: str | None = None
    mode: Mode = "strong"
    call_ns: int = 0
    return_ns: int | None = None
    """When the response arrived, or None if the outcome is unknown."""
    status: Status = "info"
    result: bool = True
    saw: Value = None
    saw_etag: str | None = None
    node: str = ""
    req: str = ""
    ttl_ms: int = 0
    """Time after which the written value expires; 0 means never."""
    is_final: bool = False
    """True for a read made after all faults have ended, the cluster is idle and every replica has been repaired."""
    error: str = ""
    client: str = ""
    session: str = ""
    """The session's name, or empty. A session read must reflect the session's earlier responses, but is not strong
    (R49).
    """
    max_age_ms: int = 0
    """How stale the response may be, because it may come from the client's cache (R78)."""
    copies: int | None = None
    """The W of a write or the R of a read, unless `mode` implies it. It is 0 for `w="any"`."""
    expires_ns: int | None = None
    """The expiry of the value that a read returned, if it was recorded; 0 means never."""
    may_be_intent: bool = False
    """Whether this is part of a transaction on several keys, whose outcome may reach this key after the response."""

    @property
    def is_strong(self) -> bool:
        """Whether the operation goes through consensus."""
        return self.mode == "strong" or self.is_dependent

    @property
    def is_dependent(self) -> bool:
        """Whether the operation's effect depends on the key's state."""
        return self.is_checked or self.ttl_ms == KEEP_TTL or self.f in ("incr", "touch", "pop", "update", "compute")

    @property
    def is_checked(self) -> bool:
        """Whether this is a conditional mutation."""
        return self.f in ("cas", "create") or (self.f != "read" and self.etag is not None)

    @property
    def is_read(self) -> bool:
        """Whether this is a read."""
        return self.f in ("read", "exists")

    @property
    def may_change(self) -> bool:
        """Whether the operation changed the key's value, may have changed it, or still may."""
        return not self.is_read and self.f != "touch" and self.status != "fail" and self.result

    @property
    def is_ok(self) -> bool:
        """Whether the operation got a definite response, which includes a failed condition."""
        return self.status == "ok"

    @property
    def has_one_copy(self) -> bool:
        """Whether the operation waits for at most one replica."""
        return self.mode == "eventual" and not (self.is_dependent or self.session) and (self.copies or 0) <= 1

    @property
    def call_s(self) -> float:
        """When the operation began, in seconds."""
        return self.call_ns / 1e9

    @property
    def return_s(self) -> float:
        """When the response arrived, in seconds, or infinity if the outcome is unknown."""
        return inf if self.return_ns is None else self.return_ns / 1e9

    def as_unknown(self) -> Operation:
        """Return the operation with an unknown outcome, as a harness does if it has destroyed all copies of a write."""
        return replace(self, status="info", return_ns=None)

    def __str__(self) -> str:
        return describe(self)


def describe(operation: Operation) -> str:
    """Return a short description of an operation, such as `cas(n1-4) over n2-3 -> refused, saw n2-9`."""
    level = "session" if operation.session else operation.mode
    text = operation.f if operation.mode == "strong" else f"{level} {operation.f}"
    if operation.value is not None:
        text += f"({operation.value})"
    if operation.copies is not None:
        text += f" {'r' if operation.is_read else 'w'}={operation.copies or 'any'}"
    if operation.ttl_ms:
        text += " ttl=keep" if operation.ttl_ms == KEEP_TTL else f" ttl={operation.ttl_ms / 1000:g}"
    if operation.etag is not None:
        text += f" over {operation.etag[-8:]}"
    if operation.status != "ok":
        return f"{text} -> {'not applied' if operation.status == 'fail' else 'unknown'}"
    if not operation.result:
        return f"{text} -> refused, saw {_format_value(operation.saw)}"
    return f"{text} -> {_format_value(operation.saw)}" if operation.f in RETURNS_VALUE else f"{text} -> ok"


def _format_value(value: Value) -> str:
    return "absent" if value is None else str(value)
