"""What a client sends can fail its own request only; a node ends where its own state is in doubt (R10, R21, R45)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest
from world import Call, World, name_of

from kvclient.wire import messages as m
from kvnode.coordinator import explain
from kvnode.coordinator.eventual.lww import Eventual
from kvnode.core.model.operation import Operation
from kvnode.core.paxos import change
from kvnode.core.paxos.register import InvariantViolation, Register
from kvnode.storage.errors import DamagedRow

pytestmark = pytest.mark.patches
POISON = b"poison"


class PlantedError(Exception):
    """Nobody foresaw this one."""


@pytest.fixture
def world() -> World:
    """Three nodes that survive defects, as outside of tests."""
    world = World(3)
    for host in world.hosts:
        host.node.rpcs.errors.on_internal_error = lambda defect: None
    return world


@pytest.fixture
def poisoned(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the change function raise for one content."""
    execute: Callable[[Any, Operation], Any] = change._execute

    def raising(key: Any, operation: Operation) -> Any:
        if any(POISON in step.content for step in operation.steps):
            raise PlantedError("in a change function")
        return execute(key, operation)

    monkeypatch.setattr(change, "_execute", raising)


def failed_alone(world: World, call: Call, outcome: str = "not applied") -> None:
    """Check how a request failed, and that every node goes on without a trace of it."""
    world.run(6.0)
    assert (call.code, call.outcome) == ("internal" if outcome == "not applied" else "outcome-unknown", outcome)
    world.invariants()
    for host in world.hosts:
        assert host.node.statistics.in_flight == 0
    for at in world.owners("other"):
        good = world.put("other", b"v", at=at)
        world.run()
        assert good.kind is m.Applied


@pytest.mark.usefixtures("poisoned")
@pytest.mark.parametrize("is_known", [False, True], ids=["first round", "cached promise"])
def test_a_change_function_that_raises_fails_its_operation(world: World, is_known: bool) -> None:
    if is_known:
        world.put("k", b"before")
        world.run()
    failed_alone(world, world.put("k", POISON))
    assert world.read("k") == (b"before" if is_known else None)


@pytest.mark.usefixtures("poisoned")
def test_operations_of_the_same_round_do_not_fail_with_it(world: World) -> None:
    first = world.put("k", b"0")
    calls = [world.put("k", POISON if index == 2 else b"%d" % index) for index in range(1, 5)]
    world.run(6.0)
    assert first.kind is m.Applied
    assert [call.outcome for call in calls] == ["applied", "not applied", "applied", "applied"]
    assert world.read("k") == b"4"


def test_what_was_sent_before_is_unknown(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """R21: never "not applied" once something has left."""

    def raising(*arguments: Any) -> None:
        raise PlantedError("after the entry was sent to the others")

    monkeypatch.setattr(Eventual, "_gather_acks", raising)
    failed_alone(world, world.write("k", b"v", w=2), "unknown")


def test_a_reply_that_raises_fails_the_request_that_waits_for_it(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def raising(*arguments: Any) -> None:
        raise PlantedError("when all replicas had answered")

    monkeypatch.setattr(explain, "_replica_facts", raising)
    failed_alone(world, world.request(0, m.Explain, name_of("k")))


def test_a_forwarded_request_fails_at_the_node_that_works_on_it(poisoned: None) -> None:
    world = World(4)
    for host in world.hosts:
        host.node.rpcs.errors.on_internal_error = lambda defect: None
    stranger = next(index for index in range(4) if index not in world.owners("k"))
    failed_alone(world, world.put("k", POISON, at=stranger))


@pytest.mark.usefixtures("poisoned")
def test_a_defect_is_logged_once_with_its_traceback(world: World, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.ERROR):
        for _ in range(5):
            world.put("k", POISON)
            world.run(1.0)
    (record,) = [record for record in caplog.records if record.exc_info]
    assert "in a change function" in record.getMessage()
    assert world.hosts[world.owners("k")[0]].node.stats()["defects"] == 5


@pytest.mark.parametrize(
    "error", [InvariantViolation("two records"), DamagedRow("a row"), AssertionError(), PlantedError("half changed")]
)
def test_a_node_does_not_survive_doubt_of_its_own_copies(
    world: World, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """R10, R45-R47: the same request, but it is this node's register that fails."""

    def raising(*arguments: Any) -> None:
        raise error

    monkeypatch.setattr(Register, "prepare", raising)
    with pytest.raises(type(error)):
        world.put("k", b"v")
