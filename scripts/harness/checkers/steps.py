"""Convert operations into register steps for the linearizability search. A step needs one value and leaves another.

An operation with a response becomes a required step, and one with an unknown outcome an optional step.

- A read, or a failed condition that returned the current value, *observes* a value. The condition may fail at one
  moment and the value be read at another, both within the operation. One step is still enough, because observing a
  value other than the expected one implies the failure.
- A failed create that returned "absent" also *refutes* that value: the key existed at another moment. The same applies
  to a failed condition that returned the expected version.
- A write leaves its value, a conditional write *swaps* one value for another, and an increment without a response
  *adds*.
- An expiry is an optional swap from the value to "absent" at any time after the write was invoked, because histories do
  not record the nodes' clocks.

Server versions are not part of the model: an ETag condition becomes a condition on the value that the ETag identifies.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from scripts.harness.checkers.keyed import ABSENT, NEVER_NS, KeyHistory, returned_ns, reveals_value, value_after
from scripts.harness.checkers.operation import Operation, Value


class Kind(IntEnum):
    """The kind of a register step. OBSERVE and REFUTE do not change the value."""

    OBSERVE = 0
    REFUTE = 1
    WRITE = 2
    SWAP = 3
    ADD = 4


class Step(NamedTuple):
    """An atomic register step that happens between the times `call` and `by`. It is optional unless `is_must`."""

    kind: Kind
    needs: Value
    leaves: Value
    """The value after the step. For ADD, the amount added."""
    call: int
    by: int
    is_must: bool
    fence: int = 0
    """Once this step has run, no floating step whose `floats_until` is below this time may run."""
    floats_until: int = NEVER_NS


def make_steps(history: KeyHistory, *, is_mixed: bool) -> tuple[Value, list[Step]]:
    """Return a key's initial value and the steps of its operations. Eventual writes are included only if `is_mixed`."""
    steps = list(strong_steps(history))
    if is_mixed:
        steps.extend(floating_steps(history))
    if all(operation.f != "incr" for operation in history.operations):
        return ABSENT, steps
    return 0, [_as_number(step) for step in steps]


def _as_number(step: Step) -> Step:
    """Replace ABSENT with 0 in a step, because an increment treats an absent key as zero."""
    needs = 0 if step.needs is ABSENT else step.needs
    return step._replace(needs=needs, leaves=0 if step.leaves is ABSENT else step.leaves)


def strong_steps(history: KeyHistory) -> Iterator[Step]:
    """Yield the steps of all strong operations on a key.

    A write that has an unknown outcome but also an end time took effect by then or never; `shrink` creates such writes.
    An eventual read never returns an unchosen proposal (protocol, section 3). A strong write whose value such a
    read returned was therefore chosen by then, and every later operation sees it or a successor.
    """
    observed = _eventual_read_times(history)
    for operation in history.operations:
        if not operation.is_strong or operation.status == "fail":
            continue
        if reveals_value(operation):
            yield from _observed(operation)
        elif operation.may_change:
            step = change_step(history, operation)
            observed_ns = NEVER_NS if step.kind is Kind.ADD else observed.get(step.leaves, NEVER_NS)
            is_must = step.is_must or observed_ns != NEVER_NS
            yield step._replace(
                by=min(step.by, observed_ns),
                is_must=is_must,
                fence=operation.call_ns,
                floats_until=NEVER_NS if is_must else returned_ns(operation),
            )
            yield from expiry(operation)


def floating_steps(history: KeyHistory) -> Iterator[Step]:
    """Yield the steps of all eventual writes to a key. Each may take effect once, at any time after its invocation.

    It may not take effect after a strong mutation that was invoked after the write was acknowledged (P4).
    """
    for operation in history.changes:
        if not operation.is_strong:
            step = change_step(history, operation)
            yield step._replace(by=NEVER_NS, is_must=False, floats_until=returned_ns(operation))
            yield from expiry(operation)


def change_step(history: KeyHistory, operation: Operation) -> Step:
    """Return the step that a mutation performs if it takes effect."""
    call, by = operation.call_ns, returned_ns(operation)
    leaves = value_after(operation)
    if operation.f == "incr":
        added = 1 if operation.value is None else int(operation.value)
        if not isinstance(leaves, int):
            return Step(Kind.ADD, ABSENT, added, call, by, operation.is_ok)
        return Step(Kind.SWAP, leaves - added, leaves, call, by, True)
    if operation.f == "create":
        return Step(Kind.SWAP, ABSENT, leaves, call, by, operation.is_ok)
    if operation.etag is not None and operation.etag in history.etags:
        return Step(Kind.SWAP, history.etags[operation.etag], leaves, call, by, operation.is_ok)
    return Step(Kind.WRITE, ABSENT, leaves, call, by, operation.is_ok)


def expiry(operation: Operation) -> Iterator[Step]:
    """Yield the optional step in which a value written with a TTL expires (R63)."""
    if operation.ttl_ms:
        yield Step(Kind.SWAP, operation.value, ABSENT, operation.call_ns, NEVER_NS, False)


def _observed(operation: Operation) -> Iterator[Step]:
    call, by, saw = operation.call_ns, returned_ns(operation), operation.saw
    yield Step(Kind.OBSERVE, saw, saw, call, by, True)
    if not operation.result and _returned_expected_state(operation):
        yield Step(Kind.REFUTE, saw, saw, call, by, True)


def _returned_expected_state(refused: Operation) -> bool:
    if refused.f == "create":
        return refused.saw is ABSENT
    return refused.etag is not None and refused.saw_etag == refused.etag


def _eventual_read_times(history: KeyHistory) -> dict[Value, int]:
    """Return, for each value with a single writer, the earliest time at which an eventual read returned it."""
    observed: dict[Value, int] = {}
    if history.has_lost_sums:  # an increment without a response may have produced any number
        return observed
    for operation in history.operations:
        value = operation.saw
        if (
            operation.is_read
            and not operation.is_strong
            and operation.is_ok
            and len(history.writers.get(value, ())) == 1
        ):
            observed[value] = min(observed.get(value, NEVER_NS), returned_ns(operation))
    observed.pop(ABSENT, None)
    return observed
