"""Encode and parse the lines of a history file, one JSON object per line (docs/development/formats.md)."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any, cast

from kvnode.testing.checker.operation import FUNCTIONS, MODES, RETURNS_VALUE, Function, Mode, Operation, Status, Value


class HistoryError(ValueError):
    """A history file is invalid. The message gives the file, the line, the problem and the expected form."""


def invoke_line(operation: Operation) -> str:
    """Return an operation's invocation line, which is written before the request is sent."""
    line: dict[str, Any] = {
        "i": operation.index,
        "process": operation.process,
        "type": "invoke",
        "f": operation.f,
        "key": operation.key,
        "value": operation.value,
        "time": operation.call_ns,
        "mode": operation.mode,
    }
    optional = {
        "etag": operation.etag,
        "node": operation.node,
        "req": operation.req,
        "ttl_ms": operation.ttl_ms,
        "final": operation.is_final,
        "client": operation.client,
        "session": operation.session,
        "max_age_ms": operation.max_age_ms,
        "intent": operation.may_be_intent,
    }
    line.update((name, value) for name, value in optional.items() if value)
    if operation.copies is not None:
        line["copies"] = operation.copies
    return json.dumps(line, separators=(",", ":")) + "\n"


def completion_line(operation: Operation, at_ns: int) -> str:
    """Return an operation's completion line, which is written after the response or when the client stops waiting."""
    line: dict[str, Any] = {
        "i": operation.index,
        "process": operation.process,
        "type": operation.status,
        "f": operation.f,
        "key": operation.key,
        "time": at_ns,
    }
    if operation.status == "ok":
        has_value = operation.f in RETURNS_VALUE or not operation.result
        line["value"] = operation.saw if has_value else operation.value
        line["result"] = operation.result
    if operation.expires_ns is not None:
        line["expires"] = operation.expires_ns
    optional = {"etag": operation.saw_etag, "node": operation.node, "error": operation.error}
    line.update((name, value) for name, value in optional.items() if value)
    return json.dumps(line, separators=(",", ":")) + "\n"


class Reader:
    """A history parser. It pairs invocations with completions by process, since a process has one
    operation in flight.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._line_number = 0
        self._open: dict[int, int] = {}
        """For each process with an operation in flight, its place in `operations`."""
        self._retired: dict[int, int] = {}
        """For each process that has had an unknown outcome, the number of that line."""
        self.operations: list[Operation] = []

    def parse_line(self, number: int, text: str) -> None:
        """Parse line `number` of the file. Raises HistoryError if it is invalid."""
        self._line_number = number
        if not text.strip():
            return
        try:
            line = json.loads(text)
        except ValueError as error:
            if not text.endswith("\n"):
                return
            raise self._error(f"is not JSON ({error}): write one object per line") from error
        if not isinstance(line, dict):
            raise self._error(f"is {line!r:.80}: expected a JSON object")
        process = self._integer(line, "process")
        kind = line.get("type")
        if kind == "invoke":
            self._invoke(process, line)
        elif kind in ("ok", "fail", "info"):
            self._complete(process, cast(Status, kind), line)
        else:
            raise self._error(f'has "type" {kind!r}: expected invoke, ok, fail or info')

    def _invoke(self, process: int, line: dict[str, Any]) -> None:
        if process in self._open:
            raise self._error(f"invokes on process {process}, which has an operation in flight: use another process")
        if process in self._retired:
            line_number = self._retired[process]
            raise self._error(f"uses process {process}, retired by the info on line {line_number}: use a new process")
        f = line.get("f")
        mode = line.get("mode", "strong")
        key = line.get("key")
        if f not in FUNCTIONS:
            raise self._error(f'has "f" {f!r}: expected one of {", ".join(sorted(FUNCTIONS))}')
        if mode not in MODES:
            raise self._error(f'has "mode" {mode!r}: expected strong, quorum or eventual')
        if not isinstance(key, str):
            raise self._error(f'has "key" {key!r}: expected a string')
        self._open[process] = len(self.operations)
        self.operations.append(
            Operation(
                index=self._integer(line, "i"),
                process=process,
                f=cast(Function, f),
                key=key,
                value=self._value(line),
                etag=self._text(line, "etag") or None,
                mode=cast(Mode, mode),
                call_ns=self._integer(line, "time"),
                node=self._text(line, "node"),
                req=self._text(line, "req"),
                ttl_ms=self._integer(line, "ttl_ms") if line.get("ttl_ms") else 0,
                is_final=bool(line.get("final")),
                client=self._text(line, "client"),
                session=self._text(line, "session"),
                max_age_ms=self._integer(line, "max_age_ms") if line.get("max_age_ms") else 0,
                copies=None if line.get("copies") is None else self._integer(line, "copies"),
                may_be_intent=bool(line.get("intent")),
            )
        )

    def _complete(self, process: int, status: Status, line: dict[str, Any]) -> None:
        if process not in self._open:
            raise self._error(f"completes process {process}, which has no operation in flight: write the invoke first")
        at = self._open.pop(process)
        invoked = self.operations[at]
        at_ns = self._integer(line, "time")
        if at_ns < invoked.call_ns:
            raise self._error(f"completes at {at_ns}, before its invoke at {invoked.call_ns}: use one monotonic clock")
        if status == "info":
            self._retired[process] = self._line_number
        is_ok = status == "ok"
        result = line.get("result", True) is not False
        has_value = is_ok and (invoked.f in RETURNS_VALUE or not result)
        self.operations[at] = replace(
            invoked,
            status=status,
            return_ns=None if status == "info" else at_ns,
            result=result,
            saw=self._value(line) if has_value else None,
            saw_etag=(self._text(line, "etag") or None) if is_ok else None,
            node=self._text(line, "node") or invoked.node,
            error=self._text(line, "error"),
            expires_ns=None if line.get("expires") is None else self._integer(line, "expires"),
        )

    def _integer(self, line: dict[str, Any], name: str) -> int:
        number = line.get(name)
        if not isinstance(number, int) or isinstance(number, bool):
            raise self._error(f'has "{name}" {number!r}: expected an integer')
        return number

    def _value(self, line: dict[str, Any]) -> Value:
        value = line.get("value")
        if value is not None and (not isinstance(value, str | int) or isinstance(value, bool)):
            raise self._error(f'has "value" {value!r:.80}: expected a string, an integer or null')
        return value

    def _text(self, line: dict[str, Any], name: str) -> str:
        text = line.get(name) or ""
        if not isinstance(text, str):
            raise self._error(f'has "{name}" {text!r:.80}: expected a string or null')
        return text

    def _error(self, message: str) -> HistoryError:
        return HistoryError(f"{self._name}, line {self._line_number} {message}.")
