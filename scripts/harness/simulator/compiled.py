"""Simulation of a compiled build, whose methods cannot be intercepted and whose constants cannot be changed.

The oracle and the mutants need both. A compiled run therefore checks only what is visible from outside: the client
history, convergence, liveness, and that no node raises an exception. It finds what mypyc changes, such as a wrong
annotation that raises TypeError on a rare path. Such a run must be asked for, so that no test checks less by accident.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Final

from kvclient.wire.values import Version
from kvnode import is_compiled
from kvnode.core.model.record import KeyState, entry_version
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.scenario import Scenario

ORACLE_IS_OPTIONAL: Final = {"KVNODE_ORACLE": "optional"}
"""The environment that allows runs without the oracle, also in child processes."""


def has_oracle() -> bool:
    """Return whether this build has the oracle. Raises RuntimeError if it has none, unless that is allowed."""
    if is_compiled() and not ORACLE_IS_OPTIONAL.items() <= os.environ.items():
        raise RuntimeError("a compiled build has no oracle: give this test the marker `patches` or `both_builds`")
    return not is_compiled()


def without_patches(scenario: Scenario) -> Scenario:
    """Return the scenario without quick purges, small deduplication tables and tags, and with anti-entropy on."""
    sides = tuple(replace(side, gc_grace_s=max(side.gc_grace_s, 3600)) for side in scenario.cluster.side_stores)
    cluster = replace(scenario.cluster, gc_grace_s=0, outcomes=0, has_tags=False, compares=True, side_stores=sides)
    return replace(scenario, cluster=replace(cluster, indexes_early=False))


class PassiveOracle(Oracle):
    """An oracle that checks nothing. It only notes which disks held each eventual write, for `is_lost`."""

    def on_durable(self, replica: int, key: bytes, key_state: KeyState, *, is_synced: bool = True) -> None:
        """Note the row's eventual write."""
        if key_state.overlay:
            holders, version = self._keys[key].holders, entry_version(key_state.overlay)
            holders[version] = holders.get(version, 0) | 1 << replica

    def on_written(self, replica: int, key: bytes, key_state: KeyState) -> None:
        """Ignore the row."""

    def check_strong_write(self, key: bytes, version: Version) -> None:
        """Leave the write to the history checkers."""

    def check_eventual_write(self, key: bytes, version: Version, copies: int) -> None:
        """Leave the write to the history checkers."""

    def check_read(self, key: bytes, version: Version, *, is_strong: bool | None) -> None:
        """Leave the read to the history checkers."""
