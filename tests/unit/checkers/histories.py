"""Builders for test histories: one-line constructors for operations, and random histories from a correct register."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from random import Random
from typing import TextIO

from kvnode.testing.checker.guarantees import first_violation
from kvnode.testing.checker.keyed import KeyHistory, by_key
from kvnode.testing.checker.lines import Reader, completion_line, invoke_line
from kvnode.testing.checker.operation import Function, Mode, Operation, Value
from kvnode.testing.checker.rules import Setup


def _operation(f: Function, value: Value, call: int, ret: int | None, mode: Mode, **fields: object) -> Operation:
    made = Operation(
        0, 0, f, "k", value, mode=mode, call_ns=call, return_ns=ret, status="info" if ret is None else "ok"
    )
    return replace(made, **fields)  # type: ignore[arg-type]


def wrote(value: Value, call: int, ret: int | None, made: str | None = None, **fields: object) -> Operation:
    return _operation("write", value, call, ret, "strong", saw_etag=made, **fields)


def created(value: Value, call: int, ret: int | None, made: str | None = None, **fields: object) -> Operation:
    return _operation("create", value, call, ret, "strong", saw_etag=made, **fields)


def swapped(over: str, value: Value, call: int, ret: int | None, made: str | None = None) -> Operation:
    return _operation("cas", value, call, ret, "strong", etag=over, saw_etag=made)


def refused(f: Function, value: Value, call: int, ret: int, saw: Value, **fields: object) -> Operation:
    return _operation(f, value, call, ret, "strong", result=False, saw=saw, **fields)


def deleted(call: int, ret: int | None, **fields: object) -> Operation:
    return _operation("delete", None, call, ret, "strong", **fields)


def counted(saw: Value, call: int, ret: int | None, by: int = 1) -> Operation:
    return _operation("incr", by, call, ret, "strong", saw=saw)


def read(saw: Value, call: int, ret: int, etag: str | None = None, **fields: object) -> Operation:
    return _operation("read", None, call, ret, "strong", saw=saw, saw_etag=etag, **fields)


def eventual_write(value: Value, call: int, ret: int | None, **fields: object) -> Operation:
    return _operation("write", value, call, ret, "eventual", **fields)


def eventual_delete(call: int, ret: int | None, **fields: object) -> Operation:
    return _operation("delete", None, call, ret, "eventual", **fields)


def eventual_read(saw: Value, call: int, ret: int, **fields: object) -> Operation:
    return _operation("read", None, call, ret, "eventual", saw=saw, **fields)


def final_read(saw: Value, call: int, node: str, etag: str | None = None) -> Operation:
    return eventual_read(saw, call, call + 1, is_final=True, node=node, saw_etag=etag)


def history(*operations: Operation) -> list[Operation]:
    """Number the operations and give each its own process."""
    return [replace(operation, index=number, process=number) for number, operation in enumerate(operations)]


def key_history(*operations: Operation) -> KeyHistory:
    """Return the `KeyHistory` of operations that all use the same key."""
    [made] = by_key(history(*operations))
    return made


def at(began_s: float, call: str, value: Value = None, took_s: float = 0.01, **fields: object) -> Operation:
    """Return an acknowledged operation. `call` is its mode and its function, such as "quorum write"."""
    mode, f = call.split()
    return _operation(f, value, round(began_s * 1e9), round((began_s + took_s) * 1e9), mode, **fields)


def broken_rule(operations: Iterable[Operation], setup: Setup | None = None) -> str:
    """Return the name of the rule that the operations break, or ""."""
    found = first_violation(history(*operations), setup or Setup())
    assert found is None or found.checker != "unchecked"
    return found.checker if found else ""


def is_correct(key: KeyHistory) -> bool:
    return not broken_rule(key.operations)


def hard_history() -> list[Operation]:
    """Return a history that is expensive to refute: one create too many, among deletes that may come at any time."""
    deletes = [deleted(number, None) for number in range(12)]
    return history(*deletes, *(created(number, 20, 30) for number in range(14)))


def dump(operations: Iterable[Operation], out: TextIO) -> None:
    """Write operations to `out` as a history file, with lines in time order as a `Recorder` would write them."""
    lines: list[tuple[int, str]] = []
    for operation in sorted(operations, key=lambda operation: operation.call_ns):
        lines.append((operation.call_ns, invoke_line(operation)))
        if operation.return_ns is not None or operation.error:
            at_ns = operation.call_ns if operation.return_ns is None else operation.return_ns
            lines.append((at_ns, completion_line(operation, at_ns)))
    out.writelines(text for _, text in sorted(lines, key=lambda line: line[0]))


def loads(text: str) -> list[Operation]:
    """Parse a history from a string, like `load`."""
    reader = Reader("history")
    for number, line in enumerate(text.splitlines(keepends=True), 1):
        reader.parse_line(number, line)
    return reader.operations


class Register:
    """A correct register: strong operations are atomic, and eventual writes take effect at random later times."""

    def __init__(self, rng: Random, *, clients: int, unknown: float, weak: float) -> None:
        self._rng, self._unknown, self._weak = rng, unknown, weak
        self._free = [rng.randint(0, 20) for _ in range(clients)]
        self._held: Value = None
        self._etag: str | None = None
        self._known: dict[int, str] = {}
        self._floating: list[Operation] = []
        self._operations: list[Operation] = []

    def run(self, count: int) -> list[Operation]:
        """Return a history of `count` operations, each taking effect at a random time within its interval."""
        rng, moments = self._rng, []
        for _ in range(count):
            client = rng.randrange(len(self._free))
            call = self._free[client] + rng.randint(1, 12)
            ret = self._free[client] = call + rng.randint(1, 40)
            moments.append((rng.randint(call, ret), call, ret, client))
        for number, (_, call, ret, client) in enumerate(sorted(moments)):
            self._apply_floating_write()
            self._operations.append(self._do(client, f"c{client}-{number}", call, ret))
        return history(*sorted(self._operations, key=lambda operation: operation.call_ns))

    def _do(self, client: int, value: str, call: int, ret: int) -> Operation:
        rng = self._rng
        if rng.random() < self._weak:
            write = eventual_write(value, call, None if rng.random() < self._unknown else ret, saw_etag=f"E{value}")
            self._floating.append(write)
            return write
        kind = rng.choice(["read", "read", "write", "cas", "cas", "create", "delete"])
        if kind == "read" or (kind == "cas" and client not in self._known):
            if self._etag is not None:
                self._known[client] = self._etag
            return read(self._held, call, ret, self._etag)
        f: Function = kind  # type: ignore[assignment]
        etag = self._known[client] if f == "cas" else None
        requested = _operation(f, None if f == "delete" else value, call, ret, "strong", etag=etag)
        is_refused = (f == "create" and self._held is not None) or (f == "cas" and etag != self._etag)
        if rng.random() < self._unknown:
            if not is_refused and rng.random() < 0.5:
                self._change(requested)
            return replace(requested, status="info", return_ns=None)
        if is_refused:
            return replace(requested, result=False, saw=self._held, saw_etag=self._etag)
        self._change(requested)
        return replace(requested, saw_etag=self._etag)

    def _change(self, change: Operation) -> None:
        self._floating = [w for w in self._floating if w.return_ns is None or w.return_ns >= change.call_ns]
        self._held = change.value
        self._etag = None if change.f == "delete" else f"E{change.value}"

    def _apply_floating_write(self) -> None:
        if self._floating and self._rng.random() < 0.4:
            taken = self._floating.pop(self._rng.randrange(len(self._floating)))
            self._held, self._etag = taken.value, f"E{taken.value}"


def good_history(
    seed: int, count: int = 20, *, clients: int = 4, unknown: float = 0.1, weak: float = 0.0
) -> list[Operation]:
    """Return a random single-key history that satisfies every guarantee."""
    return Register(Random(seed), clients=clients, unknown=unknown, weak=weak).run(count)


def damaged(operations: list[Operation], seed: int) -> list[Operation]:
    """Return the history with one read's result changed, which usually makes it non-linearizable."""
    rng = Random(seed)
    reads = [at for at, operation in enumerate(operations) if operation.is_read]
    if not reads:
        return operations
    values = [operation.value for operation in operations if not operation.is_read] + [None]
    at = rng.choice(reads)
    changed = replace(operations[at], saw=rng.choice(values), saw_etag=None)
    return [*operations[:at], changed, *operations[at + 1 :]]
