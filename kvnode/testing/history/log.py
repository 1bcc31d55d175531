"""The recorded calls of a history, by key. Any thread may add to it.

A call's outcome is unknown until it has ended, so a cancelled call or a killed program needs no entry. When the log is
full, it stops: the calls in flight stay unknown, because they may see a write that is no longer recorded.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from threading import RLock
from typing import Any, Final

from kvclient.content import is_json
from kvclient.wire.integers import parse_integer
from kvnode.local.fault_log import FaultLog
from kvnode.testing.checker.operation import Operation, Value
from kvnode.testing.checker.rules import Setup

VALUE_CHARS_MAX: Final = 40


def short_value(content: bytes) -> Value:
    """Return a name of bounded size for a stored value: the integer, the text, or its beginning and a hash."""
    if not content:
        return None
    if (number := parse_integer(content)) is not None:
        return number
    head = content[1 : VALUE_CHARS_MAX + 2]
    text = head.decode(errors="backslashreplace") if is_json(content) else repr(head)
    if len(head) <= VALUE_CHARS_MAX:
        return text
    return f"{text[: VALUE_CHARS_MAX // 2]}...{blake2b(content, digest_size=8).hexdigest()}"


@dataclass(slots=True, eq=False)
class Call:
    """One call on one key: the checker's view of it, and what the other stages need besides."""

    operation: Operation
    method: str
    found: bytes = b""
    """The version of the value that the call found, if it is known."""
    wrote: bytes = b""
    """The version that an acknowledged write got. Without `operation.saw_etag`, it is only an upper bound."""


@dataclass(slots=True)
class Key:
    """The calls on one key, in the order in which they began."""

    name: str
    setup: Setup
    is_durable: bool
    """Whether its store promises that writes survive a power cut."""
    calls: list[Call] = field(default_factory=list)
    has_expiry: bool = False
    why_unchecked: str = ""


class Log:
    """The calls of all clients of one history."""

    def __init__(self, calls_max: int) -> None:
        self._calls_max = calls_max
        self._cluster: object = None
        self.lock = RLock()
        self.faults = FaultLog()
        self.zero_ns = 0
        self.keys: dict[bytes, Key] = {}
        self.named: dict[tuple[bytes, str], Call] = {}
        """The calls that may be retried, by key and operation id."""
        self.calls = self.clients = self.callers = 0
        self.skipped: Counter[str] = Counter()
        """The number of calls that are not in `keys`, by the reason."""
        self.why_stopped = ""

    def add_client(self, cluster: str, faults: FaultLog | None) -> str:
        """Return the name of a further client. Raises ValueError if it belongs to another cluster than the first."""
        with self.lock:
            if self._cluster is None:
                self._cluster, self.faults = faults or cluster, faults or self.faults
                self.zero_ns = self.faults.now_ns()
            elif self._cluster != (faults or cluster):
                raise ValueError("this History has recorded another cluster: create one for each cluster, test or seed")
            self.clients += 1
            return f"client {self.clients}"

    def has_room(self) -> bool:
        """Return whether a further call is recorded. If it is not, count it."""
        if self.calls >= self._calls_max:
            self.stop(f"the history was full after {self._calls_max:,} calls; raise calls_max")
        if self.why_stopped:
            self.skip(self.why_stopped)
        return not self.why_stopped

    def stop(self, why: str) -> None:
        """Record nothing more."""
        self.why_stopped = self.why_stopped or why

    def skip(self, why: str) -> None:
        """Count a call that cannot be checked."""
        with self.lock:
            self.skipped[why] += 1

    def amend(self, call: Call, **fields: Any) -> None:
        """Change the operation of a call that has not ended."""
        with self.lock:
            if not self.why_stopped and call.operation.status == "info":
                call.operation = replace(call.operation, **fields)

    def copy_keys(self) -> list[Key]:
        """Return the keys as they are at this instant, while other threads may go on."""
        with self.lock:
            return [replace(key, calls=list(map(replace, key.calls))) for key in self.keys.values()]
