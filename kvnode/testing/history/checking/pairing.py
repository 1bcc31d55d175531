"""Pairs each unconditional change of one key with the read that it probably rests on.

A history does not show where a program got a value from. It assumes that a caller who reads a key, and whose next call
on that key is a plain put or delete, has used what it read.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Final

from kvnode.testing.checker.keyed import returned_ns
from kvnode.testing.history.recording.merge import Call
from kvnode.testing.history.recording.records import plain_client

_ITSELF: Final = 0
"""Stands for a caller's own calls, as opposed to those of a task or group that it waits for."""


def reads_by_change(calls: Sequence[Call]) -> dict[Call, Call]:
    """Return the read of each unconditional change that has one. `calls` are in the order in which they began."""
    # A retry of a failed write still rests on the read, and a touch changes no value.
    answered = [call for call in calls if call.operation.is_ok and call.operation.f != "touch"]
    known = [call for call in answered if not is_anonymous(call)]
    reads = dict(_of_anonymous_callers(list(filter(is_anonymous, answered))))
    reads.update(_of_same_caller(known, scope_of=lambda call: "any client"))
    # One thread of a test may play several users, each with a client. A read on the same client therefore wins.
    reads.update(_of_same_caller(known, scope_of=client_of))
    return reads


def is_anonymous(call: Call) -> bool:
    """Return whether a call came through the gateway or the command line."""
    return call.entry is not None and call.entry.origin.is_anonymous


def client_of(call: Call) -> str:
    """Return the client that made a call."""
    return plain_client(call.operation.client)


def _is_unconditional(call: Call) -> bool:
    return call.operation.f in ("write", "delete") and not call.operation.is_checked


def _only_reads(call: Call) -> bool:
    return call.operation.is_read and call.method != "update"  # the result of a retried update is recorded as a read


def _precedes(one: Call, other: Call) -> bool:
    return returned_ns(one.operation) < other.operation.call_ns


def _of_same_caller(calls: Sequence[Call], scope_of: Callable[[Call], str]) -> Iterator[tuple[Call, Call]]:
    """Yield each change whose caller's previous call in the same scope was a read, and that read."""
    scopes: dict[str, _LastCalls] = defaultdict(_LastCalls)
    for call in calls:
        last_calls = scopes[scope_of(call)]
        previous = last_calls.before(call)
        if previous is not None and previous.method == "pop" and not _precedes(previous, call):
            continue  # the pop itself makes this read
        if previous is not None and _is_unconditional(call) and _only_reads(previous) and _precedes(previous, call):
            yield call, previous
        last_calls.add(call)


def _of_anonymous_callers(calls: Sequence[Call]) -> Iterator[tuple[Call, Call]]:
    """Yield each change with the latest read that no other change has used.

    In the order get, put, get, put, each put has the get just before it. In the order get, get, put, put, the second
    put is left with the first get, which has not seen the first put.
    """
    unused: list[Call] = []
    for call in calls:
        if call.operation.is_read:
            unused.append(call)
        elif _is_unconditional(call) or call.operation.is_checked:
            place = next((at for at in reversed(range(len(unused))) if _precedes(unused[at], call)), None)
            if place is not None:
                read = unused.pop(place)
                if _is_unconditional(call):
                    yield call, read


class _LastCalls:
    """The last calls of each thread and task.

    A task shares its calls with the tasks that wait for it, but not with the other tasks of its `gather` or group. So a
    put after `gather(get, ...)` follows that get, whereas the put in `gather(get, put)` does not.
    """

    def __init__(self) -> None:
        self._by_caller: dict[int, dict[int, Call]] = defaultdict(dict)
        """For each caller, the last call through each task or group that it has waited for. The newest comes last."""

    def add(self, call: Call) -> None:
        for caller, through in _path(call):
            self._by_caller[caller].pop(through, None)
            self._by_caller[caller][through] = call

    def before(self, call: Call) -> Call | None:
        """Return the previous call of this call's own caller, or else that of the nearest task that waits for it."""
        for caller, through in _path(call):
            for other, previous in reversed(self._by_caller[caller].items()):
                is_sibling = through != _ITSELF and other == through
                if not is_sibling:
                    return previous
        return None


def _path(call: Call) -> list[tuple[int, int]]:
    """Return a call's caller and the tasks that wait for it, each with the task or group through which it waits."""
    return [(caller, through) for through, caller in pairwise((_ITSELF, *call.callers)) if caller > 0]
