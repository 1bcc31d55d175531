"""Check that the strong operations on a key are linearizable, with or without concurrent eventual writes.

- *linear* checks keys that only strong operations modify. There must be a total order, with each operation taking
  effect between its invocation and its response, in which a plain register gives every response (Herlihy and Wing,
  1990).
- *mixed* checks keys that eventual writes also modify, following section 3 of the protocol. An eventual write
  *floats*: acknowledged or not, it becomes visible to strong operations at most once, at any time after its invocation,
  but never after a strong mutation that was invoked after the write's acknowledgement (P4). The reference is `lincheck`
  with `ew_deadline` in docs/development/specs/model/regmodel.py.

In both, eventual reads constrain strong operations: a strong write whose value such a read returned was already chosen.
"""

from __future__ import annotations

from typing import Final

from scripts.harness.checkers import origin, superseded
from scripts.harness.checkers.keyed import KeyHistory, returned_ns
from scripts.harness.checkers.operation import Operation, describe
from scripts.harness.checkers.report import Finding
from scripts.harness.checkers.search import STEPS_MAX, Verdict, explain
from scripts.harness.checkers.shrink import STEPS_MAX as SHRINK_STEPS_MAX
from scripts.harness.checkers.shrink import PartChecker, smallest_bad_part
from scripts.harness.checkers.steps import make_steps

LINEAR: Final = "linear"
MIXED: Final = "mixed"
EVIDENCE_MAX: Final = 100
"""Maximum number of operations in a finding. It matters only if shrinking ran out of budget."""


def is_linearizable(history: KeyHistory) -> bool:
    """Return False if a key's history is provably not linearizable. Return True also if the search gave up."""
    return verdict(history)[0] is not Verdict.CONTRADICTED


def verdict(history: KeyHistory, steps_max: int = STEPS_MAX) -> tuple[Verdict, int]:
    """Search for a linearization of a key's history. Return the verdict and the number of configurations visited."""
    initial, steps = make_steps(history, is_mixed=history.is_mixed)
    return explain(steps, initial, steps_max)


def finding(history: KeyHistory, steps_max: int = SHRINK_STEPS_MAX) -> Finding:
    """Return the finding for a non-linearizable history, with a minimal non-linearizable subset as evidence."""
    is_mixed = history.is_mixed

    def check_part(part: KeyHistory, steps_max: int) -> tuple[bool, int]:
        initial, steps = make_steps(part, is_mixed=is_mixed)
        found, explored = explain(steps, initial, steps_max)
        return found is Verdict.CONTRADICTED, explored

    core, last = _shortest(history, check_part) or smallest_bad_part(history, check_part, steps_max)
    message = "these operations are not linearizable"
    if last is not None:
        message = f"operation {last.index}, {describe(last)}, cannot be linearized"
    if len(core) > EVIDENCE_MAX:
        message += f" (showing the last {EVIDENCE_MAX} of {len(core)} possibly relevant operations)"
    return Finding(MIXED if is_mixed else LINEAR, history.key, message, core[-EVIDENCE_MAX:])


def _shortest(history: KeyHistory, check_part: PartChecker) -> tuple[list[Operation], Operation] | None:
    """Return a simpler checker's evidence and its last operation, if that evidence is itself not linearizable."""
    for simple in (origin, superseded):
        found = simple.check(history)
        if found is not None and check_part(history.part(found.evidence), 1000)[0]:
            evidence = sorted(found.evidence, key=lambda operation: operation.call_ns)
            return evidence, max(evidence, key=returned_ns)
    return None
