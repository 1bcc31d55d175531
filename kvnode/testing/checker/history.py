"""Record, save and load histories of client operations, which are the input of every checker.

The invocation is written before the request is sent, and the completion after the response arrives. As in Jepsen, a
*process* has at most one operation in flight and is retired after an unknown outcome. The fields are defined in
`operation` and the file format in `lines`; see also docs/development/formats.md.

Invariants: all times come from one clock, so operations of different processes can be compared. An operation without a
completion has an unknown outcome: it may take effect once at any later time, or never.

Sources: the histories of Jepsen and Knossos (invoke, ok, fail, info); Herlihy and Wing, "Linearizability" (1990),
section 2.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

from kvnode.testing.checker.lines import HistoryError, Reader, completion_line, invoke_line
from kvnode.testing.checker.operation import Function, Mode, Operation, Status, Value, describe

__all__ = ["HistoryError", "Operation", "Recorder", "describe", "load"]


class Recorder:
    """Records a history in memory, and optionally streams it to a file.

    A client is identified by any hashable value. Its calls may overlap, because each call is assigned a free process
    number. Call `invoke` before sending the request, then exactly one of `ok`, `refused`, `fail` and `info` with the
    index that `invoke` returned.
    """

    def __init__(self, clock_ns: Callable[[], int], out: TextIO | None = None) -> None:
        """`clock_ns` is the history's single clock, virtual or `time.monotonic_ns`. Lines are written to `out`, if
        given.
        """
        self._clock_ns = clock_ns
        self._last_ns = -1
        self._out = out
        self._operations: list[Operation] = []
        self._open: dict[int, Hashable] = {}
        self._free: dict[Hashable, list[int]] = defaultdict(list)
        self._processes = 0

    @property
    def operations(self) -> list[Operation]:
        """All operations so far, in invocation order. Those still in flight have an unknown outcome."""
        return list(self._operations)

    @property
    def is_writing(self) -> bool:
        """Whether an operation other than a read is in flight."""
        return any(not self._operations[index].is_read for index in self._open)

    def invoke(
        self,
        client: Hashable,
        f: Function,
        key: str,
        value: Value = None,
        *,
        etag: str | None = None,
        mode: Mode = "strong",
        node: str = "",
        req: str = "",
        ttl_ms: int = 0,
        is_final: bool = False,
        session: str = "",
        max_age_ms: int = 0,
        copies: int | None = None,
        may_be_intent: bool = False,
    ) -> int:
        """Record that `client` is about to send a request. Return the index to pass when recording its completion."""
        free = self._free[client]
        process = free.pop() if free else self._new_process()
        index = len(self._operations)
        operation = Operation(
            index,
            process,
            f,
            key,
            value,
            etag,
            mode,
            self._now_ns(),
            node=node,
            req=req,
            ttl_ms=ttl_ms,
            is_final=is_final,
            client=str(client),
            session=session,
            max_age_ms=max_age_ms,
            copies=copies,
            may_be_intent=may_be_intent,
        )
        self._operations.append(operation)
        self._open[index] = client
        if self._out is not None:
            self._out.write(invoke_line(operation))
            self._out.flush()
        return index

    def ok(
        self,
        index: int,
        saw: Value = None,
        etag: str | None = None,
        *,
        node: str = "",
        result: bool = True,
        expires_ns: int | None = None,
    ) -> Operation:
        """Record a success: the value and ETag that a read or `incr` returned, or the ETag that a write created."""
        return self._complete(index, "ok", saw=saw, saw_etag=etag, node=node, result=result, expires_ns=expires_ns)

    def refused(self, index: int, saw: Value = None, etag: str | None = None, *, node: str = "") -> Operation:
        """Record a failed condition, with the key's current value and ETag (None if the key was absent)."""
        return self.ok(index, saw, etag, node=node, result=False)

    def fail(self, index: int, error: str = "", *, node: str = "") -> Operation:
        """Record that the operation was definitely not applied and never will be."""
        return self._complete(index, "fail", error=error, node=node)

    def info(self, index: int, error: str = "", *, node: str = "") -> Operation:
        """Record an unknown outcome: the operation may take effect at any time. Its process number is retired."""
        return self._complete(index, "info", error=error, node=node)

    def _now_ns(self) -> int:
        """Return a strictly increasing time. No virtual time passes between a response and its client's next call."""
        self._last_ns = max(self._clock_ns(), self._last_ns + 1)
        return self._last_ns

    def _new_process(self) -> int:
        self._processes += 1
        return self._processes - 1

    def _complete(self, index: int, status: Status, *, node: str = "", **observed: Any) -> Operation:
        client = self._open.pop(index)
        invoked = self._operations[index]
        at_ns = self._now_ns()
        completed = replace(
            invoked,
            status=status,
            return_ns=None if status == "info" else at_ns,
            node=node or invoked.node,
            **observed,
        )
        self._operations[index] = completed
        if status != "info":
            self._free[client].append(completed.process)
        if self._out is not None:
            self._out.write(completion_line(completed, at_ns))
        return completed


def load(path: Path | str) -> list[Operation]:
    """Read a history file and return its operations in invocation order. Raises HistoryError at the first invalid line.

    A truncated last line is ignored. The recorder died while writing it, so either the request was not sent or the
    response was never used.
    """
    reader = Reader(str(path))
    with open(path, encoding="utf-8") as lines:
        for number, line in enumerate(lines, 1):
            reader.parse_line(number, line)
    return reader.operations
