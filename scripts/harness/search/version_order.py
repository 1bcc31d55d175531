"""Check that a write gets a greater version than each call that the rules order before it.

The history shows such a write as lost only if it is read before the next write. Its version shows that at once.
"""

from __future__ import annotations

from itertools import permutations

from kvclient.wire.values import parse_etag
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.rules import RULES, Setup
from scripts.harness.simulator.violation import fail_check


def check_version_order(history: list[Operation], setup: Setup, grace_s: float) -> None:
    """Check the calls on plain values. Raises Violation.

    A key that is purged may start again with a lower version (R8), so calls that are `grace_s` apart are exempt.
    """
    versioned = [(each, version) for each in history if (version := parse_etag(each.saw_etag or ""))]
    for (earlier, earlier_version), (write, version) in permutations(versioned, 2):
        is_later_write = write.may_change and write.key == earlier.key and earlier.return_s < write.call_s
        if is_later_write and version <= earlier_version and write.return_s - earlier.call_s < grace_s:
            accesses = setup.access(earlier, is_write=earlier.may_change), setup.access(write, is_write=True)
            for rule in RULES:
                if rule.orders(*accesses):
                    text = f"key {write.key}: {write} has no greater version than {earlier}. {rule.promise}"
                    fail_check("version order", text)
