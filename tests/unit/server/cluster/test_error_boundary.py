"""An internal error fails only its own request, but stops the node if replica state may be corrupt (R10, R21, R45)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest
from support.world import Call, World, name_of

from kvnode.core.model.operation import Operation
from kvnode.core.paxos import change
from kvnode.core.paxos.register import InvariantViolation, Register
from kvnode.server import messages as m
from kvnode.server.coordinator import explain
from kvnode.server.coordinator.eventual.replication import Replication
from kvnode.server.storage.errors import DamagedRow

pytestmark = pytest.mark.patches
POISON = b"poison"


class InjectedError(Exception):
    """An unexpected exception that a test injects."""


@pytest.fixture
def world() -> World:
    """Three nodes that survive internal errors, as they do in production."""
    world = World(3)
    for host in world.hosts:
        host.node.rpcs.errors.on_internal_error = None
    return world


@pytest.fixture
def poisoned(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the change function raise for any value that contains `POISON`."""
    execute: Callable[[Any, Operation], Any] = change._execute

    def raising(key: Any, operation: Operation) -> Any:
        if any(POISON in step.content for step in operation.steps):
            raise InjectedError("in a change function")
        return execute(key, operation)

    monkeypatch.setattr(change, "_execute", raising)


def failed_alone(world: World, call: Call, outcome: str = "not applied") -> None:
    """Check the request's failure code and outcome, and that all nodes keep working with nothing left in flight."""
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
def test_other_operations_in_the_same_round_still_succeed(world: World) -> None:
    first = world.put("k", b"0")
    calls = [world.put("k", POISON if index == 2 else b"%d" % index) for index in range(1, 5)]
    world.run(6.0)
    assert first.kind is m.Applied
    assert [call.outcome for call in calls] == ["applied", "not applied", "applied", "applied"]
    assert world.read("k") == b"4"


def test_an_error_after_sending_gives_an_unknown_outcome(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """R21: the outcome is never "not applied" once the write has been sent."""

    def raising(*arguments: Any) -> None:
        raise InjectedError("after the entry was sent to the others")

    monkeypatch.setattr(Replication, "complete", raising)
    failed_alone(world, world.write("k", b"v", w=2), "unknown")


def test_an_error_while_handling_a_reply_fails_the_waiting_request(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raising(*arguments: Any) -> None:
        raise InjectedError("while handling a reply")

    monkeypatch.setattr(explain, "_replica_report", raising)
    failed_alone(world, world.request(0, m.Explain, name_of("k")))


def test_an_error_in_a_forwarded_request_fails_only_that_request(poisoned: None) -> None:
    world = World(4)
    for host in world.hosts:
        host.node.rpcs.errors.on_internal_error = None
    outsider = next(index for index in range(4) if index not in world.owners("k"))
    failed_alone(world, world.put("k", POISON, at=outsider))


@pytest.mark.usefixtures("poisoned")
def test_an_internal_error_is_logged_once_with_its_traceback(world: World, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.ERROR):
        for _ in range(5):
            world.put("k", POISON)
            world.run(1.0)
    (record,) = [record for record in caplog.records if record.exc_info]
    assert "in a change function" in record.getMessage()
    assert world.hosts[world.owners("k")[0]].node.stats()["defects"] == 5


@pytest.mark.parametrize(
    "error", [InvariantViolation("two records"), DamagedRow("a row"), AssertionError(), InjectedError("half changed")]
)
def test_an_error_in_replica_state_stops_the_node(
    world: World, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """R10, R45-R47: the request is the same, but the exception comes from the local register."""

    def raising(*arguments: Any) -> None:
        raise error

    monkeypatch.setattr(Register, "prepare", raising)
    with pytest.raises(type(error)):
        world.put("k", b"v")
