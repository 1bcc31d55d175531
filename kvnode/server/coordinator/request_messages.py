"""What any client request says about itself, whatever its message type: its label, its value and its timeout."""

from __future__ import annotations

from typing import Any, Final

from kvnode.server import messages as m
from kvnode.server.messages import Message
from kvnode.server.metrics import STATUS

KINDS: Final[dict[type[Message], str]] = {
    **dict.fromkeys(m.CLIENT_REQUESTS, STATUS),
    m.Get: "eventual get",
    m.SessionGet: "session get",
    m.Mutate: "strong put",
    m.Write: "eventual put",
    m.Merge: "merge",
    m.Scan: "scan",
    m.ReadSnapshot: "scan",
    m.ListChanges: "scan",
    m.LookUpRows: "scan",
    m.Explain: "explain",
}
"""The operation name under which each type of request is counted, unless its fields give a more exact one."""
_MUTATE: Final = m.Mutate
_WRITES: Final = frozenset((m.Mutate, m.Write, m.Merge))
_EXPLAIN_TIMEOUT_MS: Final = 5000
"""The timeout of `Explain`, which has none of its own."""
_TIMEOUT_MS_MAX: Final = 3_600_000
"""Bounds the wait of a request that is queued or forwarded before its timeout has been validated."""


def operation_label(message: Any) -> str:
    """Return the operation name, such as "strong get", under which a rejected or forwarded request is counted."""
    return "strong get" if isinstance(message, m.Get) and message.strong else KINDS[type(message)]


def content_of(message: Any) -> bytes:
    """Return the value that a request carries, which is empty unless it is a write."""
    content: bytes = message.content if type(message) in _WRITES else b""
    return content


def timeout_s_of(message: Any, now_ms: int) -> float:
    """Return a request's timeout or, for a strong write, the time until its deadline."""
    if isinstance(message, _MUTATE):
        remaining_ms = message.deadline_ms - now_ms
    else:
        remaining_ms = _EXPLAIN_TIMEOUT_MS if isinstance(message, m.Explain) else message.timeout_ms
    return min(max(remaining_ms, 0), _TIMEOUT_MS_MAX) / 1000


def as_strong_read(get: m.SessionGet) -> m.Get:
    """Return the strong read that replaces a session read which its replica cannot answer alone (R49)."""
    return m.Get(number=0, name=get.name, strong=1, r=0, timeout_ms=get.timeout_ms, explain=get.explain)
