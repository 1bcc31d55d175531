"""The enumeration covers the client's parameters, and its scripts reach the situations that their families describe."""

from __future__ import annotations

from contextlib import closing, nullcontext
from dataclasses import is_dataclass
from functools import wraps
from inspect import signature
from itertools import combinations, islice
from random import Random
from typing import get_args

import pytest
from msgspec.structs import replace

import kvclient
from kvclient.transaction import Operation
from scripts.harness.search import enumeration, interruptions, parts
from scripts.harness.search.arguments import parameters
from scripts.harness.search.calls import CALLS
from scripts.harness.search.cluster import Cluster
from scripts.harness.search.holds import Holds
from scripts.harness.search.interruptions import Case, Setting
from scripts.harness.search.runner import Runner
from scripts.harness.search.scenario import Scenario
from scripts.harness.search.script import Start, Step, format_line, format_script, parse
from scripts.harness.simulator.lock_check import LockChecker
from scripts.harness.simulator.patching import Patcher

pytestmark = pytest.mark.patches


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
            for name in CALLS.keys() - {"lock"}:
                patch.setattr(kind, name, spy(getattr(kind, name)))
            patch.setattr(kvclient.Store, "lock", lambda *arguments, **keywords: nullcontext("a lease"))
            patch.setattr(LockChecker, "enter", lambda *arguments: None)
            with Patcher() as holds:
                scenario = Scenario(cluster, Holds(cluster, holds))
                cluster.world.run(play(scenario, [replace(script.steps[-1], us=50) for script in scripts]))
    public = {(name, each) for name in CALLS for each in parameters(name)}
    public |= {(kind.__name__, each) for kind in get_args(Operation) for each in signature(kind).parameters}
    assert public - passed == set()


async def play(scenario, steps) -> None:
    for step in steps:
        await scenario.play(step)


@pytest.fixture(scope="module")
def product():
    """The product for one kind of call, in the first setting. Each script has only the call before its event."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(interruptions, "_FURTHER_VALUES", ())
        patch.setattr(interruptions, "_skew", lambda ahead, behind: ())
        patch.setattr(interruptions, "settings", lambda store_type: [Setting(Start("value"), "zone-n1")])
        return list(interruptions.interruptions(1, [("value", Step("put", "a", level="strong"))]))


@pytest.mark.slow
def test_an_enumerated_script_survives_printing(product) -> None:
    others = [script for family in enumeration.FAMILIES.values() for script in islice(family("value"), 0, 500, 7)]
    for script in product + others:
        assert parse(format_script(script, {})) == script


@pytest.mark.slow
@pytest.mark.parametrize(
    "point", ["zone-n1>n1:Mutate", "n1>n2:Accept", "disk-n1:sync", "n3~n1:Accepted", "n1~zone-n1:Applied"]
)
def test_each_place_in_the_trace_of_a_call_meets_each_kind_of_event(product, point) -> None:
    events = {script.steps[1].name for script in product if point in script.steps[0].hold}
    assert events >= {"kill", "power_cycle", "isolate", "fill_disk", "pause", "repair", "wait", "put", "delete", "lock"}


@pytest.mark.slow
def test_a_call_of_the_product_stops_at_its_place(runner, product) -> None:
    plain = [each for each in product if each.steps[0].hold and not each.steps[0].also]
    scripts = {each.steps[0].hold[0]: each._replace(steps=each.steps[:1]) for each in plain}
    for outcome in runner.run_all(scripts.values(), finishes=False):
        assert outcome.script.steps[0].hold, str(outcome)


@pytest.mark.slow
@pytest.mark.parametrize("change", [Step("join"), Step("leave", "other"), Step("resize", value=4)], ids=format_line)
def test_each_ring_change_of_the_product_moves_the_key(change) -> None:
    scripts = islice(interruptions.interruptions(1, [("value", change)]), 300)
    points = {point for script in scripts for step in script.steps if step.name == change.name for point in step.hold}
    assert any(point.endswith(":Records") for point in points)


def test_the_first_cases_of_the_product_cover_each_pair_of_factors() -> None:
    cases = [
        Case("value", f"call {a}", f"place {b}", f"event {c}") for a in range(9) for b in range(9) for c in range(9)
    ]
    ordered = list(interruptions._pairs_first(list(cases), Random(1)))
    assert sorted(ordered) == cases
    assert len({pair for case in ordered[:125] for pair in combinations(case[1:], 2)}) == 3 * 9 * 9


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("nodes", "n"), [(2, 1), (4, 3)])
@pytest.mark.parametrize(("store_type", "other"), [("value", "b"), ("value", "B"), ("set", "b"), ("set", "B")])
def test_keys_that_are_apart_have_different_replicas(nodes, n, store_type, other) -> None:
    cluster = Cluster(Start("value", nodes=nodes, n=n, apart=True, type=store_type, other=other))
    with closing(cluster.world):
        assert cluster.rows("a").keys() != cluster.rows(other).keys()


@pytest.mark.slow
def test_scripts_that_share_a_fork_have_the_outcomes_that_they_have_alone(runner, monkeypatch) -> None:
    monkeypatch.setattr("scripts.harness.search.runner._FORKS_PER_COPY", 1)
    scripts = list(islice(enumeration.sessions("value"), 6))
    assert list(runner.run_all(scripts)) == [runner.run(script) for script in scripts]


@pytest.mark.parametrize("divide", [parts.by_start, parts.in_order])
def test_the_parts_have_each_script_and_each_seed_once(divide) -> None:
    scripts = list(enumeration.rivals("value"))
    divided = divide(scripts, 7, 3000)
    assert sorted(repr(script) for part in divided for script in part.scripts) == sorted(map(repr, scripts))
    assert [(part.seed, part.draws) for part in divided if part.draws] == [(7, 2500), (8, 500)]
