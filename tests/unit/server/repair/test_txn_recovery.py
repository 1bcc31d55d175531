"""Transactions of a failed coordinator are resolved in the background, without any client request (R55)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from support.world import Call, World

from kvnode.config import StoreConfig
from kvnode.core.model.dedup import DedupTable
from kvnode.server import messages as m
from kvnode.server.cluster.timings import TXN_STEP_S
from scripts.harness.simulator.mutants import overload as mutants

PRIMARY, SECONDARY = 0, 1
_UPDATES = (m.Accept, m.AcceptBatch, m.Commits, m.Hints)


def keys_of(world: World) -> tuple[str, str]:
    """Return one key whose primary replica is the first node, and one whose primary replica is the second."""
    keys = [f"k{number}" for number in range(100)]
    return tuple(next(key for key in keys if world.owners(key)[0] == node) for node in (PRIMARY, SECONDARY))  # type: ignore[return-value]


def is_open(world: World, key: str) -> bool:
    """Return whether a surviving node has an intent or a commit record for `key`."""
    dedup_tables = [DedupTable.decode(world.register(at, key).latest.committed.dedup_table) for at in (1, 2)]
    return any(dedup_table.intent or dedup_table.commit_records for dedup_table in dedup_tables)


@contextmanager
def without(world: World, kind: type[m.Message]) -> Iterator[None]:
    """Drop all messages of type `kind` during the block."""
    world.on_post = lambda source, target, message: not isinstance(message, kind)
    yield
    world.on_post = lambda source, target, message: True


def begin(world: World, lost: type[m.Message]) -> tuple[Call, str, str]:
    primary, secondary = keys_of(world)
    with without(world, lost):
        call = world.transact({primary: b"1", secondary: b"1"})
        world.run(0.1)
    return call, primary, secondary


@pytest.mark.parametrize(("lost", "expected"), [(m.ForwardReply, None), (m.ResolveIntent, b"1")])
@pytest.mark.reaches("participant-call-retried")
def test_replica_resolves_the_transaction_of_a_failed_coordinator(
    lost: type[m.Message], expected: bytes | None
) -> None:
    """A failure before the commit point applies none of the writes, and a failure after it applies all."""
    world = World()
    _, primary, secondary = begin(world, lost)
    world.crash(PRIMARY)
    assert is_open(world, secondary)
    world.run(8.0)
    assert not is_open(world, secondary)
    assert not is_open(world, primary)
    assert [world.read(key, 1) for key in (primary, secondary)] == [expected, expected]
    assert any(host.node.stats()["transactions"]["ended"] for host in world.hosts[1:])


def test_row_walker_finds_the_transaction_after_all_nodes_restart() -> None:
    world = World()
    _, primary, secondary = begin(world, m.ResolveIntent)
    world.run(0.1)
    for index in range(3):
        world.hosts[index].node.registers.flush()
    world.run()
    for index in range(3):
        world.crash(index)
    for index in range(3):
        world.restart(index)
    world.run(20.0)
    assert not is_open(world, secondary)
    assert not is_open(world, primary)


def test_active_transaction_is_not_recovered() -> None:
    world = World()
    txn_recovery = world.hosts[SECONDARY].node.background.txn_recovery
    for number in range(20):
        world.transact(dict.fromkeys(keys_of(world), b"%d" % number))
        world.run(0.2)
    assert txn_recovery.ended == 0
    assert txn_recovery.stats()["oldest_s"] < 1.0


def test_finished_transactions_leave_no_open_keys() -> None:
    world = World()
    call = world.transact({f"k{number}": b"1" for number in range(50)})
    world.run(0.2)
    assert call.outcome == "applied"
    # the primary keeps its commit record for a moment
    assert max(host.node.stats()["transactions"]["open"] for host in world.hosts) <= 1
    world.run(10.0)
    assert [host.node.stats()["transactions"]["ended"] for host in world.hosts] == [0, 0, 0]


def missed_cleanup_s(replicas: int) -> float:
    """Return for how long the last replica keeps a commit record whose removal it has missed."""
    world = World(replicas, store=StoreConfig("default", replicas=replicas))
    primary, secondary = keys_of(world)
    last = world.owners(primary)[-1]

    def has_record(index: int) -> bool:
        return bool(DedupTable.decode(world.register(index, primary).latest.committed.dedup_table).commit_records)

    world.transact({primary: b"1", secondary: b"1"})
    world.run(1.0, until=lambda: has_record(last))
    began_ms = world.now_ms()
    # The cleanup changes no version, so anti-entropy does not deliver it either.
    world.on_post = lambda source, target, message: target != last or not isinstance(message, _UPDATES)
    world.run(4.0)
    assert [index for index in range(replicas) if has_record(index)] == [last]
    world.on_post = lambda source, target, message: not isinstance(message, m.Hints)
    world.run(60.0, until=lambda: not has_record(last))
    return (world.now_ms() - began_ms) / 1000


@pytest.mark.parametrize("replicas", [3, 5])
def test_replica_that_missed_the_cleanup_waits_for_the_coordinator_once(replicas: int) -> None:
    """R211"""
    assert TXN_STEP_S < missed_cleanup_s(replicas) < 2 * TXN_STEP_S


@pytest.mark.patches
def test_a_wait_for_the_coordinator_in_every_turn_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    mutants.every_turn_waits_for_coordinator(monkeypatch)
    assert missed_cleanup_s(3) > 2 * TXN_STEP_S
