"""What streaming sends, reads and reports (R142-R144)."""

from __future__ import annotations

from typing import Any

import pytest
from support.fixed_schedules import read_local, settle, watch
from support.membership_changes import MembershipWorld

from kvnode.config import Limits
from kvnode.core import membership
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.server.rebalance import batches

KEYS = [f"k{number}" for number in range(100)]


def filled(limits: Limits | None = None) -> MembershipWorld:
    """Return a world of three members and a candidate, in which half of the keys are eventual writes."""
    world = MembershipWorld(limits=limits)
    for number, key in enumerate(KEYS):
        (world.put if number % 2 else world.write)(key, b"v", number % 3)
    settle(world)
    return world


def keys_in(sent: list[tuple[int, int, Any]]) -> list[tuple[int, bytes]]:
    return [(target, key) for _, target, message in sent for key in message.fields[:: m.RECORD_FIELDS]]


@pytest.mark.reaches("handover-not-needed")
def test_each_key_is_sent_once_and_stays_out_of_the_cache() -> None:
    world = filled()
    sent = watch(world, m.Records, m.Hints)
    world.exchange(2, 3, 0, 1, 2, 3)
    world.end()
    assert sorted(keys_in(sent)) == sorted((3, world.row_key(key)) for key in KEYS)
    node = world.hosts[3].node
    assert not any(node.registers.peek(world.row_key(key)) for key in KEYS)
    assert node.background.reconfiguration.report()["keys"] == len(KEYS)
    assert all(read_local(world, 3, key) == b"v" for key in KEYS)
    assert not list(world.hosts[2].engine.scan(b"", b"\xff\xfe"))


@pytest.mark.patches
@pytest.mark.reaches("partition-has-another-sender")
def test_a_partition_of_many_batches_has_one_sender_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "ROWS_MAX", 2)
    world = filled()
    sent = watch(world, m.Records)
    world.exchange(2, 3, 0, 1, 2, 3)
    world.run(0.2)
    assert world.has_everything(3)
    assert sorted(keys_in(sent)) == sorted((3, world.row_key(key)) for key in KEYS)


@pytest.mark.slow
def test_a_configured_rate_is_honoured() -> None:
    world = filled(Limits(repair_operations_per_s=10))
    world.exchange(2, 3, 0, 1, 2, 3)
    world.run(3.0)
    assert not world.has_everything(3)
    world.run(15.0)
    assert world.has_everything(3)


@pytest.mark.slow
def test_more_replicas_receive_only_the_keys_of_their_store() -> None:
    world = MembershipWorld()
    before = world.membership
    world.adopt(
        membership.begin_change(
            before, before.ring._replace(stores={"default": Quorums(1, 1, 1), "all": Quorums(3, 2, 2)}), {}
        ),
        0,
        1,
        2,
    )
    world.end()
    for key in KEYS:
        world.write(key, b"v", world.owners(key)[0])
        world.request(0, m.Write, f"all\0{key}".encode(), 1, 5000, b"\0v", 0, b"", b"")
    settle(world)
    sent, before = watch(world, m.Records), world.membership
    stores = {"default": Quorums(2, 2, 2), "all": Quorums(3, 2, 2)}
    world.adopt(membership.begin_change(before, before.ring._replace(stores=stores), {}), 0, 1, 2)
    world.end()
    assert sorted(keys_in(sent)) == sorted((world.owners(key)[1], world.row_key(key)) for key in KEYS)


@pytest.mark.patches
def test_a_sender_reads_each_row_once(monkeypatch: pytest.MonkeyPatch) -> None:
    world, read, seen = filled(), batches.Batches.read, []

    def counted(self: Any, *arguments: Any) -> Any:
        batch = read(self, *arguments)
        seen.extend((self._view.local, key) for key in batch.states)
        return batch

    monkeypatch.setattr(batches.Batches, "read", counted)
    world.exchange(2, 3, 0, 1, 2, 3)
    world.run(1.0)
    assert world.has_everything(3)
    assert len(seen) == len(set(seen)) >= len(KEYS)
