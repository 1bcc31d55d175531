"""A chaos run describes its faults to the checker of the default level, and reports that checker's findings."""

from __future__ import annotations

import pytest
from unit.checkers.histories import at, history

from scripts.harness.chaos import promise_check, schedule, verdict
from scripts.harness.chaos.nemeses.registry import NEMESES
from scripts.harness.chaos.run import RunLog, Window

SECOND_NS = 1_000_000_000


def test_every_classified_fault_exists() -> None:
    assert {*promise_check.KINDS, *promise_check.FULL_DISKS} <= set(NEMESES)


@pytest.mark.parametrize(
    ("faults", "nodes", "is_violation"),
    [(["cut-off"], 3, True), (["cut-off", "pause"], 3, False), (["cut-off"], 4, False)],
)
def test_a_stale_read_is_a_violation_if_the_fault_leaves_its_replica_reachable(faults, nodes, is_violation) -> None:
    run_log = RunLog(schedule.make(28, 1), 3, "simulated")
    events = [(4 * SECOND_NS, "cut"), (9 * SECOND_NS, "healed")]
    run_log.windows = [Window(tuple(map(NEMESES.get, faults)), 4 * SECOND_NS, 9 * SECOND_NS, events, nodes=nodes)]
    run_log.promise_calls = history(at(5, "eventual write", 1, client="a"), at(6, "eventual read", client="a"))
    found = [message for message in verdict.check_run(run_log).violations if message.startswith("default level")]
    assert ["own calls" in message for message in found] == [True] * is_violation
