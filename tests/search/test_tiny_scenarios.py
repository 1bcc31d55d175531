"""The search of tiny scenarios: its table of calls, start states, scripts, checks and shrinking."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import closing

import pytest

import kvclient
from kvclient.consistency import ONE_REPLICA
from kvnode.server.coordinator.eventual.replication import Replication
from scripts.harness.search.calls import CALLS
from scripts.harness.search.cluster import Cluster
from scripts.harness.search.holds import Holds
from scripts.harness.search.runner import Runner
from scripts.harness.search.scenario import Scenario
from scripts.harness.search.script import Script, Start, Step, format_script, parse
from scripts.harness.simulator.patching import Patcher

NOT_ON_VALUES = {
    "explain": "reports the replicas' states",
    "ls": "groups the keys of a scan into folders",
    "watch": "is checked by watchers.py",
    "watch_prefix": "is checked by prefix_watchers.py",
}


@pytest.fixture(scope="module")
def runner():
    with closing(Runner()) as runner:
        yield runner


def test_the_table_has_every_public_call_on_values() -> None:
    public = {name for name, _ in inspect.getmembers(kvclient.Store, callable) if not name.startswith("_")}
    assert public - NOT_ON_VALUES.keys() == CALLS.keys(), "edit scripts/harness/search/calls.py"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.both_builds
def test_each_row_of_the_table_makes_and_records_its_call(runner, name) -> None:
    step = Step(name, "a,b" if CALLS[name].keys == 2 else "a", 100, "zone-n1", "quorum", parts=("swap", "check"))
    outcome = runner.run(Script(Start("value", type=CALLS[name].types[0]), (step,)))
    assert not outcome.failure
    assert outcome.results[0] not in ("", "not applied")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("start", "before", "after"),
    [
        (Start("settling"), "tombstone", "removed"),
        (Start("settling", key="neighbour", level="eventual", nodes=4), "tombstone", "removed"),
        (Start("purged", level="eventual"), "removed", "removed"),
    ],
)
@pytest.mark.patches
def test_a_start_state_is_the_moment_before_its_batch(start, before, after) -> None:
    def states():
        rows = cluster.rows(start.key).values()
        return {"tombstone" if row.committed.body else "removed" for row in rows}

    cluster = Cluster(start)
    with closing(cluster.world):
        assert states() == {before}
        cluster.world.run(asyncio.sleep(0.1))
        assert states() == {after}


@pytest.mark.parametrize("point", ["n1>n2", "n1>n2:Entry", "disk-n2:sync"])
@pytest.mark.patches
def test_a_hold_keeps_a_write_from_a_replica_until_it_is_released(runner, point) -> None:
    outcome = runner.run(
        parse(f"""start value
        put a value=100 by=only-n1 hold={point}
        get a by=reader-n2
        release {point.partition(":")[0]}
        get a by=reader-n2""")
    )
    assert (outcome.failure, outcome.results) == ("", {0: "ok", 1: "10000", 3: "100"})


@pytest.mark.sampled(1)
@pytest.mark.patches
@pytest.mark.parametrize("call", ["scan a level=quorum", "count a level=strong", "delete_prefix a"])
def test_a_listing_must_not_miss_a_write_that_its_level_promises(runner, monkeypatch, call) -> None:
    """R215: the client reaches only the replica that lacks the write."""
    script = parse(f"start absent w=2 r=2\nput a value=100 by=only-n1 hold=n1>n2\n{call} by=only-n2 ms=1500")
    assert not runner.run(script).failure
    for plan in ("_listing_plan", "_delete_listing_plan"):
        monkeypatch.setattr(f"kvclient.store.prefixes.PrefixCalls.{plan}", lambda *arguments: ONE_REPLICA)
    assert runner.run(script).check == "quorum"


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "steps", "check"),
    [
        ("accept_quorum_is_one", "put a value=1 by=only-n1 level=strong hold=n1>n2,n1>n3", "is not chosen"),
        ("entries_are_acknowledged_before_sync", "delete a by=only-n1 hold=disk-n1,n1>n2,n1>n3", "is not durable"),
        ("merkle_tree_misses_commits", "put a value=1 by=only-n1 level=strong", "does not match"),
        ("commit_record_is_not_kept", "transact a,b value=1 by=only-n1 parts=put,put", "applied without a commit"),
        (
            "write_in_doubt_is_converted",
            "put a value=1 by=zone-n1 hold=n1~zone-n1:Applied ms=20\n"
            "put a value=2 by=only-n2 level=strong\nwait ms=700",
            "was converted",
        ),
        ("survivors_do_not_compare", "put a value=1 by=only-n1 hold=n1>n2\nkill n1", "visibility"),
    ],
)
def test_a_mistake_that_no_call_reveals_fails_a_check_of_the_rows(runner, mutant, steps, check) -> None:
    script = parse(f"start value\n{steps}")
    assert not runner.run(script).failure
    with closing(Runner(mutant)) as mutated:
        assert check in mutated.run(script).check


@pytest.mark.slow
@pytest.mark.patches
def test_a_healthy_cluster_must_serve_its_calls(monkeypatch) -> None:
    monkeypatch.setattr(Replication, "_acknowledge", lambda *arguments: None)
    with closing(Runner()) as runner:
        assert runner.run(parse("start value\nput a value=1 by=only-n1")).check == "availability"


@pytest.mark.slow
@pytest.mark.patches
def test_a_lock_passes_to_a_second_holder_whose_write_the_first_cannot_replace(runner) -> None:
    outcome = runner.run(
        parse("""start value
        lock a value=100 by=only-n1 us=20000 hold=only-n1>n1:Mutate:4
        lock a value=300 by=only-n2 ms=3000""")
    )
    assert (outcome.failure, outcome.results) == ("", {0: "not applied", 1: "ok"})


@pytest.mark.slow
@pytest.mark.patches
def test_a_seed_repeats_its_scenarios_and_their_scripts_replay(runner) -> None:
    outcomes = list(runner.search(1, 15))
    with closing(Runner()) as other:
        assert list(other.search(1, 15)) == outcomes
    for outcome in outcomes:
        assert str(runner.run(parse(str(outcome)))) == str(outcome)


@pytest.mark.patches
@pytest.mark.slow
def test_the_search_finds_a_mutant_and_shrinks_its_script() -> None:
    with closing(Runner("read_quorum_is_one")) as runner:
        found = next(outcome for outcome in runner.search(1, 500) if outcome.failure)
        padded = found.script._replace(steps=(*found.script.steps, Step("wait")))
        start, steps = runner.shrink(runner.run(padded)).script
        assert runner.run(Script(start, steps)).check == found.check
        for at in range(len(steps)):
            assert runner.run(Script(start, steps[:at] + steps[at + 1 :])).check != found.check


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "replicas"), [("join n5", 3), ("leave n1", 3), ("resize value=4", 4), ("resize value=2", 2)]
)
@pytest.mark.both_builds
def test_a_ring_change_finishes_before_the_final_read(change, replicas) -> None:
    start, (step,) = parse(f"start value nodes=4 spares=1\n{change} by=reader-n2")
    cluster = Cluster(start)
    with closing(cluster.world), Patcher() as patch:
        scenario = Scenario(cluster, Holds(cluster, patch))
        before = cluster.owners()[0].node.view.membership
        cluster.world.run(scenario.play(step))
        cluster.world.run(scenario.finish())
        after = cluster.owners()[0].node.view.membership
        assert (after.number, after.is_joint, len(cluster.owners())) == (before.number + 2, False, replicas)


def test_a_script_keeps_its_text() -> None:
    text = "start value w=2\nput a by=zone-n1 expect=0 ttl=keep exactly_once=False  # ok\nset_clock n1 value=-200\n"
    assert format_script(parse(text), {0: "ok"}) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "put a",
        "start nowhere",
        *(f"start value\n{step}" for step in ("put a colour=red", "put a times=2", "get a times=0")),
    ],
)
def test_an_invalid_script_is_rejected(text) -> None:
    with pytest.raises(ValueError, match=r"must begin|invalid line"):
        parse(text)
