"""The enumeration covers the client's parameters, and its scripts reach the situations that their families describe."""

from __future__ import annotations

from contextlib import closing, nullcontext
from dataclasses import is_dataclass
from functools import wraps
from inspect import signature
from itertools import islice
from typing import get_args

import pytest
from msgspec.structs import replace

import kvclient
from kvclient.transaction import Operation
from scripts.harness.search import enumeration, parts
from scripts.harness.search.arguments import parameters
from scripts.harness.search.calls import CALLS
from scripts.harness.search.cluster import Cluster
from scripts.harness.search.holds import Holds
from scripts.harness.search.runner import Runner
from scripts.harness.search.scenario import Scenario
from scripts.harness.search.script import Start, format_script, parse
from scripts.harness.simulator.patching import Patcher


@pytest.fixture(scope="module")
def runner():
    with closing(Runner()) as runner:
        yield runner


def note_arguments(passed, function, *arguments, **keywords) -> None:
    """Add the parameters that get another value than their default, also in the operations of a transaction."""
    declared = signature(function)
    for name, value in declared.bind(*arguments, **keywords).arguments.items():
        if value != declared.parameters[name].default:
            passed.add((function.__name__, name))
        for part in value.values() if isinstance(value, dict) else [value]:
            if is_dataclass(part):
                note_arguments(passed, type(part), *(getattr(part, field) for field in part.__match_args__))


@pytest.mark.slow
@pytest.mark.patches
def test_the_enumeration_passes_every_public_parameter() -> None:
    passed = set()

    def spy(method):
        @wraps(method)
        def refuse(*arguments, **keywords):
            note_arguments(passed, method, *arguments, **keywords)
            raise kvclient.NotConnected("only the arguments matter")

        return refuse

    for store_type in ("value", "set", "siblings"):
        cluster = Cluster(Start("value", type=store_type))
        kind = kvclient.Store if store_type == "value" else kvclient.MergingStore
        scripts = [script for script in enumeration.arguments(store_type) if script.steps[0].name == "put"]
        with closing(cluster.world), pytest.MonkeyPatch.context() as patch:
            for name in CALLS:
                patch.setattr(kind, name, spy(getattr(kind, name)))
            patch.setattr(kvclient.Store, "lock", lambda *arguments, **keywords: nullcontext("a lease"))
            with Patcher() as holds:
                scenario = Scenario(cluster, Holds(cluster, holds))
                cluster.world.run(play(scenario, [replace(script.steps[-1], us=50) for script in scripts]))
    public = {(name, each) for name in CALLS for each in parameters(name)}
    public |= {(kind.__name__, each) for kind in get_args(Operation) for each in signature(kind).parameters}
    assert public - passed == set()


async def play(scenario, steps) -> None:
    for step in steps:
        await scenario.play(step)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("family", enumeration.FAMILIES)
def test_an_enumerated_script_survives_printing(family) -> None:
    for script in islice(enumeration.FAMILIES[family]("value"), 0, 500, 7):
        assert parse(format_script(script, {})) == script


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("nodes", "n"), [(2, 1), (4, 3)])
@pytest.mark.parametrize(("store_type", "other"), [("value", "b"), ("value", "B"), ("set", "b"), ("set", "B")])
def test_keys_that_are_apart_have_different_replicas(nodes, n, store_type, other) -> None:
    cluster = Cluster(Start("value", nodes=nodes, n=n, apart=True, type=store_type, other=other))
    with closing(cluster.world):
        assert cluster.rows("a").keys() != cluster.rows(other).keys()


@pytest.mark.slow
def test_each_write_loses_its_request_or_reply_and_is_then_retried(runner) -> None:
    scripts = [each for each in enumeration.retries("value") if each.steps[0].hold and each.steps[0].id == "new"]
    shortest = {(each.steps[0].name, each.steps[0].on, each.steps[0].hold): each for each in reversed(scripts)}
    assert {name for name, *_ in shortest} == {"put", "delete", "add", "incr", "touch", "update", "transact"}
    for script in shortest.values():
        outcome = runner.run(script)
        assert "unknown" in outcome.results[0], str(outcome)
        assert "unknown" not in outcome.results[2], str(outcome)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "store_type"), [("purges", "value"), ("retries", "siblings")])
def test_a_first_step_reaches_one_of_its_holds(runner, family, store_type) -> None:
    scripts = [each for each in enumeration.FAMILIES[family](store_type) if each.steps[0].hold]
    simplest = {(each.start, each.steps[0].name, each.steps[0].hold): each for each in reversed(scripts)}
    for outcome in runner.run_all(simplest.values()):
        assert outcome.script.steps[0].hold, str(outcome)


@pytest.mark.slow
def test_scripts_that_share_a_fork_have_the_outcomes_that_they_have_alone(runner, monkeypatch) -> None:
    monkeypatch.setattr("scripts.harness.search.runner._FORKS_PER_COPY", 1)
    scripts = list(islice(enumeration.minorities("value"), 6))
    assert list(runner.run_all(scripts)) == [runner.run(script) for script in scripts]


@pytest.mark.parametrize("divide", [parts.by_start, parts.in_order])
def test_the_parts_have_each_script_and_each_seed_once(divide) -> None:
    scripts = list(enumeration.purges("value"))
    divided = divide(scripts, 7, 3000)
    assert sorted(repr(script) for part in divided for script in part.scripts) == sorted(map(repr, scripts))
    assert [(part.seed, part.draws) for part in divided if part.draws] == [(7, 2500), (8, 500)]
