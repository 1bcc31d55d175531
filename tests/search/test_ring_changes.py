"""Which reads the search excuses during a membership change (R41). Saved scripts cover the writes."""

from __future__ import annotations

from contextlib import closing

import pytest

from scripts.harness.search.runner import Runner
from scripts.harness.search.scenario import Scenario
from scripts.harness.search.script import parse

SCRIPT = """start value spares=1
isolate n3 ms=3000
get a by=reader-n3 r=1
join n4 by=reader-n1 ms=9000
get a by=reader-n3 r=1
get a by=reader-n1 r=2
release isolated-n3 ms=5000
get a by=reader-n3 r=1
"""


@pytest.mark.slow
@pytest.mark.patches
def test_a_read_of_one_replica_is_excused_only_while_a_former_replica_has_the_old_ring(monkeypatch) -> None:
    async def check(scenario: Scenario) -> None:
        assert [each.copies for each in scenario.history() if each.is_read] == [1, 0, 2, 1]

    monkeypatch.setattr(Scenario, "finish", check)
    with closing(Runner()) as runner:
        outcome = runner.run(parse(SCRIPT))
    assert not outcome.failure, str(outcome)
