"""Anti-entropy makes replicas converge without reads, and is cheap when they are equal (R13, R32, R38).

It transfers only committed records and overlay entries.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from support.fixed_schedules import catch, isolated, propose_and_die, read_local, watch
from support.purge_steps import purge_world_at_step, start_anti_entropy, trees_are_right
from support.world import World, name_of

from kvclient.wire.values import Ballot
from kvnode.config import Limits
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import EMPTY_KEY_STATE, Record
from kvnode.core.model.version import ballot_greatest_at
from kvnode.server import messages as m
from kvnode.server.coordinator.hints import handoff
from kvnode.server.repair.anti_entropy import initiator, trees
from kvnode.server.storage.errors import DamagedRow

LIMITS = Limits(repair_interval_s=5.0, tree_rebuild_s=1e6, tree_leaves_max=1 << 12, hint_bytes_max=0)
TREE_KINDS = {m.TreeRoots, m.TreeDiff, m.TreeNodes, m.TreeKeys, m.TreeKeysReply, m.Records, m.RecordsReply}


def repairing_world(limits: Limits = LIMITS, nodes: int = 3, seed: int = 0) -> World:
    """Return a world whose nodes run anti-entropy."""
    world = World(nodes, seed, limits=limits)
    for host in world.hosts:
        host.node.background.anti_entropy.start()
    world.run(0.2)
    return world


def behind(world: World, away: int, keys: int, *, strong: bool, outage=isolated) -> None:
    """Write keys while node `away` is partitioned, then reconnect it without those writes."""
    others = [index for index in range(len(world.hosts)) if index != away]
    with outage(world, away):
        for number in range(keys):
            (world.put if strong else world.write)(f"k{number}", b"new", others[number % len(others)])
            world.run()
        world.run(0.1)


@contextmanager
def unnoticed_loss(world: World, away: int) -> Iterator[None]:
    """Lose the messages to node `away`. Its links stay open, so it does not start to catch up (R113)."""
    lost = catch(world, target=away)
    yield
    lost.stop()


def durable_state(world: World, index: int, key: str) -> tuple[bytes, bytes]:
    key_state = world.register(index, key).durable
    return key_state.committed.body, key_state.overlay


def differing(world: World, keys: int) -> list[str]:
    names = [f"k{number}" for number in range(keys)]
    return [key for key in names if len({durable_state(world, index, key) for index in range(len(world.hosts))}) > 1]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("strong", [False, True])
@pytest.mark.parametrize("away", [0, 1, 2])
def test_node_that_was_partitioned_catches_up_without_reads(away: int, strong: bool) -> None:
    world = repairing_world()
    behind(world, away, 40, strong=strong)
    assert len(differing(world, 40)) == 40
    world.run(20.0)
    assert differing(world, 40) == []
    assert trees_are_right(world)
    world.invariants()


def test_both_sides_of_a_partition_exchange_their_writes() -> None:
    world = repairing_world()
    with isolated(world, 2):
        for number in range(20):
            world.write(f"k{number}", b"left", 0)
            world.write(f"k{number + 20}", b"right", 2)
            world.write(f"k{number + 40}", b"left", 1)
            world.run(0.01)
            world.write(f"k{number + 40}", b"later", 2)
            world.run(0.01)
    world.run(20.0)
    assert differing(world, 60) == []
    assert all(durable_state(world, 0, f"k{number + 40}")[1].endswith(b"later") for number in range(20))
    assert trees_are_right(world)


def test_equal_replicas_cost_one_round_trip_per_pair() -> None:
    world = repairing_world()
    behind(world, 2, 10, strong=True)
    world.run(20.0)
    seen = watch(world, *TREE_KINDS)
    world.run(5.2)
    pairs = {(0, 1), (0, 2), (1, 2)}
    assert {(source, target) for source, target, message in seen if type(message) is m.TreeRoots} == pairs
    assert len(seen) == 2 * len(pairs), seen


@pytest.mark.slow
def test_few_differences_among_many_keys_cost_little_traffic() -> None:
    world = repairing_world(replace(LIMITS, tree_leaves_max=1 << 16))
    for number in range(600):
        world.put(f"k{number}", b"old", number % 3)
    world.run(10.0)
    sent = [host.node.background.transfer.sent_bytes for host in world.hosts]
    with isolated(world, 2):
        world.put("k7", b"new", 0)
        world.run(0.5)
    world.run(5.5)
    assert differing(world, 600) == []
    more = [host.node.background.transfer.sent_bytes - before for host, before in zip(world.hosts, sent, strict=True)]
    assert sum(more) < 5000, more
    assert sum(host.node.background.transfer.repaired for host in world.hosts) == 1


@pytest.mark.patches
def test_undecided_proposal_is_never_copied_to_another_replica() -> None:
    """R13, counterexample C9: copies of an unchosen proposal would count as votes for it."""
    world = repairing_world()
    world.put("k0", b"old", 0)
    world.run(10.0)
    propose_and_die(world, 0, lambda: world.put("k0", b"dead", 0))
    world.hosts[0].node.repair_budget.take = lambda cost: False  # otherwise the resolver would decide the proposal
    world.hosts[0].node.background.anti_entropy.start()
    carried = catch(world, m.Records, optional=True)
    world.run(30.0)
    assert world.register(0, "k0").latest.accepted_ballot
    assert not any(world.register(index, "k0").latest.accepted_ballot for index in (1, 2))
    assert carried.messages == []


@pytest.mark.slow
def test_lost_messages_only_delay_repair() -> None:
    world = repairing_world()
    rng = random.Random(5)
    behind(world, 2, 40, strong=False)
    world.on_post = lambda source, target, message: type(message) not in TREE_KINDS or rng.random() < 0.8
    world.run(120.0)
    world.cut(0, 2)
    world.reconnect(0, 2)
    world.on_post = lambda source, target, message: True
    world.run(initiator._RETRY_S_MAX + 400.0)
    assert differing(world, 40) == []
    assert trees_are_right(world)


@pytest.mark.slow
def test_small_budget_slows_repair_on_both_sides() -> None:
    world = repairing_world(replace(LIMITS, repair_operations_per_s=10))
    behind(world, 2, 100, strong=False)
    world.run(4.0)
    assert len(differing(world, 100)) > 20
    world.run(40.0)
    assert differing(world, 100) == []


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
def test_replicas_converge_after_random_message_loss(seed: int) -> None:
    """Runs strong and eventual writes and deletes while entries, commit notifications and repairs are dropped."""
    world = repairing_world(seed=seed)
    rng = random.Random(seed)

    def is_lossy(message) -> bool:
        return type(message) in (m.Entry, m.Commits, m.Accept) or (type(message) is m.Records and not message.number)

    world.on_post = lambda source, target, message: not is_lossy(message) or rng.random() < 0.6
    for _ in range(120):
        key, at = f"k{rng.randrange(25)}", rng.randrange(3)
        call = rng.choice((world.put, world.write))
        if rng.random() < 0.2:
            world.delete(key, at) if rng.random() < 0.5 else world.write(key, None, at)
        else:
            call(key, b"%d" % rng.randrange(1000), at)
        world.run(rng.random() * 0.05)
    world.run(6.0)
    world.on_post = lambda source, target, message: True
    world.run(60.0)
    open_keys = {
        key for key in differing(world, 25) if any(world.register(i, key).latest.accepted_ballot for i in range(3))
    }
    assert set(differing(world, 25)) <= open_keys  # the resolver must decide those first (R32)
    assert trees_are_right(world)
    world.invariants()


def test_restarted_node_builds_its_trees_from_its_rows() -> None:
    world = repairing_world()
    for number in range(30):
        (world.put if number % 2 else world.write)(f"k{number}", b"v", number % 3)
    world.run(5.0)
    world.crash(1)
    behind_keys = [f"k{number}" for number in range(10)]
    for key in behind_keys:
        world.write(key, b"newer", 0)
    world.run(1.0)
    world.restart(1)
    assert not world.hosts[1].node.background.trees.is_ready
    world.hosts[1].node.background.anti_entropy.start()
    world.run(30.0)
    assert differing(world, 30) == []
    assert trees_are_right(world)


@pytest.mark.slow
def test_tree_built_during_concurrent_writes_is_correct() -> None:
    """Keys are created, changed and flushed before, between and after the slices of a build."""
    rng = random.Random(3)
    world = World(3, limits=LIMITS)
    for number in range(400):
        world.write(f"k{number}", b"v", number % 3)
    world.run(1.0)
    for host in world.hosts:
        host.node.background.anti_entropy.start()
    for step in range(300):
        key = f"k{rng.randrange(500)}"
        if step % 40 == 0:
            world.slow_disk(rng.randrange(3), rng.choice((0.0, 0.003)))
        (world.put if rng.random() < 0.5 else world.write)(key, b"n%d" % step, rng.randrange(3))
        world.run(0.0005)
    for index in range(3):
        world.disk_delays_s.pop(index, None)
    world.run(5.0)
    assert trees_are_right(world)


@pytest.mark.patches
def test_slice_byte_limit_counts_all_parts_of_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """A killed node has most values only as accepted, and a deduplication table may be larger than its value."""
    monkeypatch.setattr(trees, "SLICE_BYTES", 1000)
    world = repairing_world()
    engine, prefix, ballot = world.hosts[0].engine, b"\0\1", Ballot(bytes(28))
    large = Record(b"v" * 200, b"w" * 200)
    accepted = EMPTY_KEY_STATE._replace(accepted_ballot=ballot, accepted=large)
    committed = EMPTY_KEY_STATE._replace(committed_ballot=ballot, committed=large)
    for number in range(10):
        row = accepted if number < 5 else committed
        engine.put(prefix + b"default\0%06d" % number, row, sync=True, callback=None)
    world.run()
    own, after, slices, is_last = world.hosts[0].node.background.trees, prefix, [], False
    while not is_last:
        rows, is_last = own.slice(prefix, after, durable_only=False)
        after = rows[-1][0]
        slices.append(len(rows))
    assert slices == [3, 3, 3, 1]


@pytest.mark.slow
def test_rebuild_detects_a_tree_that_drifted_from_its_rows() -> None:
    world = repairing_world(replace(LIMITS, tree_rebuild_s=16.0))
    world.put("k0", b"v", 0)
    world.run(20.0)
    trees = world.hosts[0].node.background.trees
    assert trees.drifted == 0
    tree = trees.get(3, int.from_bytes(world.row_key("k0")[:2], "big"))
    assert tree is not None
    tree.replace_in_leaf(0, 0, 456)
    world.run(20.0)
    assert trees.drifted == 1
    trees.drifted = 0
    assert trees_are_right(world)


def test_damaged_row_is_not_sent_to_another_replica() -> None:
    """R46: reading the row stops the node before any of it is sent."""
    world = repairing_world()
    for number in range(10):
        world.put(f"k{number}", b"old", 0)
    world.run(10.0)
    world.crash(2)
    world.write("k3", b"new", 0)
    world.run()
    world.restart(2)
    engine = world.hosts[2].engine
    key = world.row_key("k3")
    row = engine.disk.rows[key]
    engine.disk.rows[key] = row[:-1] + bytes([row[-1] ^ 1])
    with pytest.raises(DamagedRow):
        list(world.hosts[2].node.background.trees.build_all())


def test_settled_tombstone_is_neither_sent_nor_fetched() -> None:
    """R38: otherwise a purge that has progressed further on one replica than on another would never finish."""
    world = repairing_world()
    world.put("k0", b"v", 0)
    world.run(1.0)
    world.delete("k0", 0)
    world.run(1.0)
    node = world.hosts[2].node
    register = world.register(2, "k0")
    before = register.latest
    register.latest = register.durable = before._replace(settled=True)
    node.registers.notify(world.row_key("k0"), before, register.latest)
    world.run(30.0)
    assert register.latest.settled
    assert sum(host.node.background.transfer.repaired for host in world.hosts) == 0
    assert node.background.transfer.sent == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_strong", [True, False])
def test_write_over_a_settled_tombstone_is_fetched(is_strong: bool) -> None:
    """R32, R38: the key is purged elsewhere and rewritten while a node that still has the tombstone is partitioned.

    There are no hints for that node.
    """
    world, a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    assert b == 2, "this node must be the responder, and the first of a pair initiates"
    for other in (b, c):
        catch(
            world, m.PURGE_SETTLE, m.PURGE_REMOVE, source=other, optional=True
        )  # it would finish the purge itself (R35)
    start_anti_entropy(world)
    for host in world.hosts:
        host.node.hints.is_on = False
    removals.release(target=c)
    world.run()
    with isolated(world, b):
        call = world.put("k", b"new", c) if is_strong else world.write("k", b"new", c)
        world.run(0.2)
        assert call.kind is m.Applied
    assert world.register(b, "k").latest.settled
    for index in (a, c):
        world.hosts[index].node.background.anti_entropy.repair("")
    world.run(20.0)
    assert read_local(world, b) == b"new"
    assert trees_are_right(world)


def test_node_busy_with_another_session_is_not_marked_as_degraded() -> None:
    """R32: it rejects a second session, which must neither create hints for it nor hold back their delivery."""
    world = repairing_world(replace(LIMITS, hint_bytes_max=1 << 20))
    tree = world.hosts[2].node.background.trees.get(3, 0)
    assert tree is not None
    tree.replace_in_leaf(0, 0, 1)  # a difference that no record repairs, so both peers find it at once
    refused = watch(world, m.Refused)
    for _ in range(200):
        world.run(0.05)
        assert not any(host.node.peers.lossy for host in world.hosts)
    assert refused


def test_records_for_an_unowned_key_are_ignored() -> None:
    world = repairing_world(nodes=4)
    key = next(f"k{number}" for number in range(100) if 3 not in world.owners(f"k{number}"))
    world.put(key, b"v")
    world.run(5.0)
    key_state = world.register(world.owners(key)[0], key).durable
    record = [
        world.row_key(key),
        key_state.committed_ballot,
        key_state.committed.body,
        key_state.committed.dedup_table,
        b"",
    ]
    world.post(0, 3, m.Records(1, 1, record))
    world.run()
    assert not world.register(3, key).latest.committed_ballot
    assert name_of(key) in world.row_key(key)


def compare(world: World, store: str = "") -> None:
    """Start a manual repair on every node, as `kvnode repair` does."""
    for index in range(len(world.hosts)):
        call = world.request(index, m.AntiEntropyRequest, 1, store)
        world.run()
        assert call.kind is m.Result


def progress(world: World, index: int) -> dict[str, Any]:
    call = world.request(index, m.AntiEntropyRequest, 0, "")
    world.run()
    stats: dict[str, Any] = call.reply.stats
    return stats


@pytest.mark.slow
def test_manual_repair_does_not_wait_for_the_schedule() -> None:
    world = repairing_world(replace(LIMITS, repair_interval_s=100_000.0))
    world.run(10.0)
    behind(world, 2, 10, strong=False, outage=unnoticed_loss)
    world.run(10.0)
    assert len(differing(world, 10)) == 10
    compare(world)
    assert progress(world, 0)["running"]
    world.run(20.0)
    stats = [progress(world, index) for index in range(3)]
    assert not any(one["running"] for one in stats)
    assert sum(one["repaired"] for one in stats) == 10
    assert [one["ranges"] for one in stats] == [one["compared"] for one in stats] == [32, 16, 0]
    assert not any(one["failed"] for one in stats)
    assert differing(world, 10) == []


def test_manual_repair_reports_unreachable_partners() -> None:
    world = repairing_world()
    world.cut(0, 2)
    compare(world)
    world.run(20.0)
    assert progress(world, 0)["failed"] == ["n3"]
    assert progress(world, 1)["failed"] == []


def test_manual_repair_of_one_store_repairs_only_that_store() -> None:
    world = repairing_world(replace(LIMITS, repair_interval_s=100_000.0))
    world.run(10.0)
    with unnoticed_loss(world, 2):
        for store in ("one", "two"):
            for number in range(10):
                world.request(0, m.Write, f"{store}\0k{number}".encode(), 1, 5000, b"\0v", 0, b"", b"")
        world.run(1.0)
    compare(world, "one")
    world.run(30.0)
    held = {"one": 0, "two": 0}
    for store in held:
        for number in range(10):
            name = f"{store}\0k{number}".encode()
            row_key = world.hosts[2].node.view.of(name).prefix + name
            held[store] += bool(world.hosts[2].node.registers.get(row_key).durable.overlay)
    assert held == {"one": 10, "two": 0}


@pytest.mark.slow
def test_session_waits_for_pending_hints() -> None:
    world = repairing_world(replace(LIMITS, repair_interval_s=100_000.0, hint_bytes_max=1 << 20))
    world.run(10.0)
    behind(world, 2, 10, strong=False)
    catch(world, m.Hints)
    for index in range(2):
        world.hosts[index].node.background.anti_entropy.on_peer_up(2)
    world.run(30.0)
    assert len(differing(world, 10)) == 10
    world.run(initiator.HINTS_S)
    assert differing(world, 10) == []  # the wait for undeliverable hints is bounded


def killed(world: World, keys: int) -> None:
    """Commit keys, then crash and restart a node."""
    for number in range(keys):
        world.put(f"k{number}", b"v", number % 3)
        world.run()
    world.run(12.0)
    assert differing(world, keys) == []
    world.crash(2)
    world.restart(2)
    world.hosts[2].node.background.anti_entropy.start()
    world.hosts[2].node.background.walker = Mock()  # the row walker could find the proposals before a session does
    assert len(differing(world, keys)) == keys, "a commit was on disk"


@pytest.mark.slow
def test_killed_node_commits_the_records_that_it_had_accepted() -> None:
    """R12: the node has every record on disk, and has lost only the knowledge that they were chosen."""
    world = repairing_world()
    killed(world, 200)
    world.run(20.0)
    assert differing(world, 200) == []
    assert world.hosts[2].node.background.transfer.repaired == 200
    assert trees_are_right(world)
    world.invariants()


@pytest.mark.slow
def test_overlay_entry_is_sent_together_with_its_record() -> None:
    world = repairing_world()
    killed(world, 10)
    with isolated(world, 2):
        for number in range(10):
            world.write(f"k{number}", b"later", 0)
            world.run(0.01)
    world.run(20.0)
    assert differing(world, 10) == []
    assert all(read_local(world, 2, f"k{number}") == b"later" for number in range(10))


@pytest.mark.parametrize("at", [0, 1, 2])
def test_coordinator_with_a_full_disk_later_fetches_its_own_writes(at: int) -> None:
    """No hints exist for those writes, so it starts sessions even with peers that normally initiate."""
    world = repairing_world(replace(LIMITS, repair_interval_s=1e6))
    world.run(5.0)
    world.hosts[at].engine.writable = False
    call = world.write("k", b"v", at)
    world.run(10.0)
    assert call.kind is m.Applied
    compared = [host.node.background.anti_entropy.comparisons for host in world.hosts]
    assert not any(durable_state(world, at, "k"))
    world.hosts[at].engine.writable = True
    world.run(10.0)
    assert any(durable_state(world, at, "k"))
    assert read_local(world, at) == b"v"
    for index, host in enumerate(world.hosts):
        assert host.node.background.anti_entropy.comparisons == compared[index] + (2 if index == at else 0)


@pytest.mark.parametrize("at", [0, 1, 2])
@pytest.mark.reaches("repair-dropped-by-stalled-disk")
def test_record_dropped_on_a_full_disk_is_fetched_once_there_is_space(at: int) -> None:
    world = repairing_world(replace(LIMITS, repair_interval_s=1e6))
    world.run(5.0)
    lost, records = catch(world, m.Accept, target=at), catch(world, m.Records, target=at)
    call = world.put("k", b"v", (at + 1) % 3)
    world.run(1.0)
    assert call.kind is m.Applied
    lost.stop()
    world.hosts[at].engine.writable = False
    records.release()
    records.stop()
    world.run(5.0)
    assert not any(durable_state(world, at, "k"))
    world.hosts[at].engine.writable = True
    world.run(10.0)
    assert any(durable_state(world, at, "k"))
    assert read_local(world, at) == b"v"


LATE_COMMITS = replace(LIMITS, commit_delay_s=0.02)
"""With these limits, the replicas of a key that `write_steadily` writes always differ."""


def write_steadily(world: World, keys: list[str], elapsed_s: float) -> None:
    """Write the keys in turn, so that a commit notification is nearly always in flight."""
    for step in range(round(elapsed_s / 0.01)):
        world.put(keys[step % len(keys)], b"v", 0)
        world.run(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, 200], ids=["one busy key", "many keys"])
def test_writes_in_flight_cause_no_key_list(keys: int) -> None:
    world = repairing_world(replace(LATE_COMMITS, repair_interval_s=1.0, tree_leaves_max=1 << 16))
    world.run(1.5)  # the first session is thorough
    descents, lists = watch(world, m.TreeNodes), watch(world, m.TreeKeys)
    write_steadily(world, [f"k{number}" for number in range(keys)], 2.5)
    assert descents or keys > 1
    assert lists == []


@pytest.mark.slow
def test_a_manual_repair_also_lists_the_leaves_of_busy_keys() -> None:
    world = repairing_world(LATE_COMMITS)
    lists = watch(world, m.TreeKeys)
    world.hosts[0].node.background.anti_entropy.repair("")
    write_steadily(world, ["k"], 2.0)
    assert 0 < len(lists) <= 2


@pytest.mark.patches
def test_long_key_lists_are_divided_by_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each list then reads only its own part of the partition."""
    monkeypatch.setattr(initiator, "_KEYS_MAX", 2)
    monkeypatch.setattr(trees, "SLICE_ROWS", 2)
    world = repairing_world()
    behind(world, 2, 100, strong=True, outage=unnoticed_loss)
    lists = watch(world, m.TreeKeys)
    world.run(8.0)
    assert differing(world, 100) == []
    assert any(message.after and message.last for _, _, message in lists)


@pytest.mark.slow
@pytest.mark.parametrize("away", [0, 2])
@pytest.mark.parametrize("has_hints", [False, True])
def test_a_returning_node_takes_records_below_its_floors_without_rounds(away: int, has_hints: bool) -> None:
    """R145: only the first batch of hints has no mark."""
    world = repairing_world(replace(LIMITS, hint_bytes_max=has_hints << 20, repair_operations_per_s=6000))
    behind(world, away, 200, strong=True)
    floor = ballot_greatest_at(timestamp_from_ms(world.now_ms()))
    world.hosts[away].node.registers.floors |= {partition.to_bytes(2, "big"): floor for partition in range(16)}
    rejected = watch(world, m.BelowFloor)
    world.run(10.0)
    assert differing(world, 200) == []
    assert len({message.key for _, _, message in rejected}) <= 2 * handoff.BATCH_HINTS * has_hints


def test_an_idle_node_builds_its_trees_without_pauses() -> None:
    world = World(1, limits=LIMITS)
    for number in range(3 * trees.SLICE_ROWS):
        world.hosts[0].engine.put(b"\0\1default\0%d" % number, EMPTY_KEY_STATE, sync=True, callback=None)
    world.run(0.1)
    world.hosts[0].node.background.anti_entropy.start()
    world.run()
    assert world.hosts[0].node.background.trees.is_ready
