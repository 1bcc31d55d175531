"""Check the history of a counter, a set or siblings (R84-R88).

Each write contributes a number of its own: an amount, an element or a sibling. A put or delete removes the numbers that
it has seen, and `remove` one of them. For each read, a number is therefore required, forbidden or optional. Suppose
that a quorum add of 100 returns before a put of 200 begins. A final read must find 200. It must not find 100 if the put
was a quorum call too, and otherwise it may.

An add and a put with `beside=True` are recorded as "incr", and `remove` as a "delete" with a value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from kvnode.testing.checker.keyed import KeyHistory, returned_ns, reveals_value
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import Access, Setup
from scripts.harness.search.script import StoreType
from scripts.harness.search.values import numbers


class CrdtCheck:
    """The check of one key. `counts_again` is that of `RingChanges`."""

    def __init__(
        self,
        history: KeyHistory,
        setup: Setup,
        store_type: StoreType,
        counts_again: Callable[[Operation, Operation], bool] = lambda write, read: False,
    ) -> None:
        self._history = history
        self._setup = setup
        self._type = store_type
        self._counts_again = counts_again

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each read with a wrong value or expiry."""
        for read in self._reads():
            writes = [each for each in self._history.changes if _may_precede(each, read) and each.index != read.index]
            if wrong := self._wrong_value(read, writes) or self._wrong_expiry(read, writes):
                yield Finding("crdt", read.key, f"operation {read.index}, {read}, {wrong}", [*writes, read])

    def _reads(self) -> Iterator[Operation]:
        """Yield the reads, including those that successful conditions imply."""
        values = {each.saw_etag: each.saw for each in self._history.operations if each.saw_etag}
        for each in self._history.operations:
            if reveals_value(each) or (each.is_ok and each.is_read):
                yield each
            elif each.is_ok and each.is_checked:
                yield replace(each, f="read", mode="strong", saw=values.get(each.etag or ""))

    def _wrong_value(self, read: Operation, writes: list[Operation]) -> str:
        required, optional = list[int](), list[int]()
        for write in writes:
            removers = [each for each in writes if _may_remove(each, write)]
            is_removed = any(self._follows(write, each) and self._is_visible(each, read) for each in removers)
            if write.f == "delete" or is_removed:
                continue
            is_required = self._is_visible(write, read) and not removers and not self._may_expire(writes, read)
            (required if is_required else optional).extend(numbers(write.value))
        found = numbers(read.saw)
        if read.f == "exists":
            is_right = bool(required or optional) if found else not required
        elif self._type == "counter":
            sums = {sum(required)}
            for amount in optional:
                sums |= {each + amount for each in sums}
            is_right = sum(found) in sums
        else:
            is_right = {*required} <= {*found} <= {*required, *optional} and len(found) == len({*found})
        return "" if is_right else f"must include {required}, and besides may include only {optional}"

    def _wrong_expiry(self, read: Operation, writes: list[Operation]) -> str:
        """Only a put, or an add that creates the value, sets the expiry (R86)."""
        if read.expires_ns is None:
            return ""
        puts = [each for each in writes if each.f not in ("incr", "delete")]
        is_never_empty = any(each.client == "start" for each in puts) and all(each.f != "delete" for each in writes)
        adds_keep_it = is_never_empty and self._type != "siblings" and not self._may_expire(writes, read)
        error_s = self._setup.clock_error_s
        for write in puts if adds_keep_it else writes:
            if any(self._follows(write, put) and self._is_visible(put, read) for put in puts):
                continue
            set_s = read.expires_ns / 1e9 - write.ttl_ms / 1000
            if write.call_s - error_s <= set_s <= write.return_s + error_s if write.ttl_ms else not read.expires_ns:
                return ""
        return "has an expiry that was replaced, or that no write has set"

    def _may_expire(self, writes: list[Operation], read: Operation) -> bool:
        until_s = read.return_s + self._setup.clock_error_s
        return any(each.ttl_ms and each.call_s + each.ttl_ms / 1000 <= until_s for each in writes)

    def _follows(self, write: Operation, remover: Operation) -> bool:
        """Return whether `remover` is sure to have seen `write`."""
        if _may_precede(remover, write):
            return False
        if write.client == "start":
            return True
        if remover.f == "update" and remover.mode == "eventual":
            return False  # it replaces the siblings that it has read, whatever its W
        return _majorities_meet(self._access(write, is_write=True), self._access(remover, is_write=False))

    def _is_visible(self, write: Operation, read: Operation) -> bool:
        """Return whether `read` is sure to reflect `write`."""
        if _may_precede(read, write):
            return False
        if self._counts_again(write, read):
            write = replace(write, copies=1)
        a, b = self._access(write, is_write=True), self._access(read, is_write=False)
        is_in_session = write.session == read.session != ""
        return write.client == "start" or read.is_final or is_in_session or b.overlaps(a) or _majorities_meet(a, b)

    def _access(self, operation: Operation, *, is_write: bool) -> Access:
        if operation.f in ("incr", "update"):  # unlike on plain values, these have the level of their call
            operation = replace(operation, f="write")
        return self._setup.access(operation, is_write=is_write)


def _majorities_meet(a: Access, b: Access) -> bool:
    return a.is_majority and b.meets(a)


def _may_precede(a: Operation, b: Operation) -> bool:
    return a.call_ns < returned_ns(b)


def _may_remove(remover: Operation, write: Operation) -> bool:
    spares_it = remover.f == "incr" or (remover.f == "delete" and remover.value not in (None, write.value))
    return remover is not write and not spares_it and _may_precede(write, remover)
