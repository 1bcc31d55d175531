"""One operation as its client observed it: the request, the response, and their times."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

Function = Literal["read", "write", "cas", "create", "delete", "incr"]
Mode = Literal["strong", "eventual"]
Status = Literal["ok", "fail", "info"]
Value = str | int | None
"""A key's value; None means absent. Workloads write each value only once, which makes the checkers fast and precise."""

FUNCTIONS: Final = frozenset({"read", "write", "cas", "create", "delete", "incr"})
MODES: Final = frozenset({"strong", "eventual"})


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

    @property
    def is_strong(self) -> bool:
        """Whether the operation goes through consensus: it was requested as strong, is conditional, or
        is an increment.
        """
        return self.mode == "strong" or self.is_checked or self.f == "incr"

    @property
    def is_checked(self) -> bool:
        """Whether this is a conditional mutation."""
        return self.f in ("cas", "create") or (self.f != "read" and self.etag is not None)

    @property
    def is_read(self) -> bool:
        """Whether this is a read."""
        return self.f == "read"

    @property
    def may_change(self) -> bool:
        """Whether the operation modified the key, may have modified it, or still may."""
        return self.f != "read" and self.status != "fail" and self.result

    @property
    def is_ok(self) -> bool:
        """Whether the operation got a definite response, which includes a failed condition."""
        return self.status == "ok"

    def __str__(self) -> str:
        return describe(self)


def describe(operation: Operation) -> str:
    """Return a short description of an operation, such as `cas(n1-4) over n2-3 -> refused, saw n2-9`."""
    text = operation.f if operation.mode == "strong" else f"eventual {operation.f}"
    if operation.value is not None:
        text += f"({operation.value})"
    if operation.etag is not None:
        text += f" over {operation.etag[-8:]}"
    if operation.status != "ok":
        return f"{text} -> {'not applied' if operation.status == 'fail' else 'unknown'}"
    if not operation.result:
        return f"{text} -> refused, saw {_format_value(operation.saw)}"
    return f"{text} -> {_format_value(operation.saw)}" if operation.f in ("read", "incr") else f"{text} -> ok"


def _format_value(value: Value) -> str:
    return "absent" if value is None else str(value)
