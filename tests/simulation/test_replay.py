"""Tests that scenarios are serializable and deterministic, and that failures can be shrunk and explained."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from kvnode.server import messages as m
from kvnode.server.cluster.view import ring_key
from scripts.harness.simulator.campaign import apply_mutant, campaign, run_seed, run_with_mutant
from scripts.harness.simulator.explain import _Timeline, explain, find_key
from scripts.harness.simulator.run import Trial, run
from scripts.harness.simulator.scenario import Scenario
from scripts.harness.simulator.shrink import shrink
from scripts.harness.simulator.swarm import Bias, draw

SEEDS = (25, 24, 6)
MUTANT = "accept_quorum_is_one"


def digests_in_subprocess(hash_seed: str) -> list[str]:
    """Return the digests of `SEEDS` as computed by a separate interpreter with the given PYTHONHASHSEED."""
    program = (
        f"from scripts.harness.simulator.campaign import run_seed; print(*[run_seed(seed).digest for seed in {SEEDS}])"
    )
    paths = os.pathsep.join(sys.path)
    environment = {**os.environ, "PYTHONPATH": paths, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run([sys.executable, "-c", program], env=environment, check=True, capture_output=True, text=True)
    return done.stdout.split()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[:1])
@pytest.mark.patches
def test_the_same_seed_gives_the_same_run(seed: int) -> None:
    first, second = run(draw(seed)), run(draw(seed))
    assert first.digest == second.digest
    assert first.history == second.history


@pytest.mark.slow
@pytest.mark.patches
def test_the_same_seed_gives_the_same_run_in_every_interpreter() -> None:
    """No order may depend on memory addresses or string hashes."""
    here = [run_seed(seed).digest for seed in SEEDS]
    assert digests_in_subprocess("12345") == here
    assert len(set(here)) == len(SEEDS)


@pytest.mark.sampled(42)
@pytest.mark.parametrize("seed", range(100))
def test_scenario_round_trips_through_json(seed: int) -> None:
    scenario = draw(seed)
    assert Scenario.from_json(scenario.to_json()) == scenario


@pytest.mark.patches
@pytest.mark.slow
def test_failure_can_be_shrunk_and_explained() -> None:
    scenarios = (draw(seed, Bias(is_steered=False)) for seed in range(50))  # no bursts, whose calls have no history
    failed = next(verdict for scenario in scenarios if (verdict := run_with_mutant(scenario, MUTANT)).problem)
    with apply_mutant(MUTANT):
        smaller = shrink(failed, runs_max=150)
        assert failed.problem is not None
        assert smaller.problem is not None
        assert smaller.problem.check == failed.problem.check
        assert smaller.scenario.operations < failed.scenario.operations
        key = find_key(smaller.scenario, smaller.problem.text)
        lines = explain(smaller.scenario, key)
    assert {"client", "message", "disk", "verdict"} <= {line.category for line in lines}
    assert lines[-1].what == smaller.problem.text


@pytest.mark.patches
def test_a_timeline_shows_only_the_replies_about_its_key() -> None:
    trial = Trial(draw(0))
    timeline = _Timeline(trial, "k")
    trial.world.close()
    key = b"\0\0default\0k"
    timeline._on_message("n1", "n2", 1, m.ReadBatch(11, 1, [(key,)]))
    timeline._on_message("n2", "n1", 1, m.Refused(10, "stale", "the reply to the previous request"))
    timeline._on_message("n2", "n1", 2, m.BatchReply(11, [b""]))  # n1 has restarted
    timeline._on_message("n2", "n1", 1, m.BatchReply(11, [b""]))
    assert [line.what for line in timeline.lines] == ["read digest", "acknowledged"]


def test_the_key_of_a_failure_is_found_in_a_row_key() -> None:
    assert find_key(draw(0), "transaction is never resolved: b'default\\x00L1' at n3") == "L1"


@pytest.mark.slow
@pytest.mark.patches
def test_event_listener_does_not_change_the_run() -> None:
    scenario = draw(SEEDS[1])
    events: list[tuple[object, ...]] = []
    assert run(scenario, lambda *details: events.append(details)).digest == run(scenario).digest
    assert events


@pytest.mark.slow
@pytest.mark.patches
def test_an_error_in_the_simulator_fails_only_its_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    main = Trial._main
    monkeypatch.setattr(Trial, "_main", lambda trial: main(trial) if trial.scenario.seed else 1 / 0)
    broken, sound = campaign(range(2))
    assert broken.problem.check == "unexpected exception in the simulator: ZeroDivisionError"
    assert not broken.is_mutant_caught
    assert sound.problem is None


@pytest.mark.patches
def test_the_oracle_takes_every_member_for_a_replica_of_the_key_that_decides_a_ring() -> None:
    trial = Trial(draw(SEEDS[0]))
    assert trial.oracle.is_replica(0, ring_key(1))
    assert not trial.oracle.is_replica(63, ring_key(1))
    trial.world.close()
