"""Multi-key transactions on whole nodes: commit, conflicts, blocked operations and cleanup (R53-R58)."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Any

import pytest
from support.fixed_schedules import catch, finished, watch
from support.world import Call, World, keep, name_of, put_over

from kvclient.item import item_from_body
from kvclient.wire.frames import pack
from kvnode.core.acl import make_user
from kvnode.core.model.dedup import DedupTable, latest_intent
from kvnode.server import messages as m


def key_at(world: World, primary: int, number: int = 0) -> str:
    """Return a key whose first replica is node `primary`."""
    return [key for key in map("k{}".format, range(200)) if world.owners(key)[0] == primary][number]


def txn_state(world: World) -> list[tuple[int, str]]:
    """Return (node, key) for each intent or commit record that remains on a running node."""
    left = []
    for index, host in enumerate(world.hosts):
        for key, register in host.node.registers._cache.items():
            for record in (register.latest.accepted, register.latest.committed):
                dedup_table = DedupTable.decode(record.dedup_table)
                if host.is_up and (dedup_table.intent or dedup_table.commit_records):
                    left.append((index, key.decode(errors="replace")))
    return left


@pytest.fixture
def world() -> World:
    return World()


def test_a_transaction_changes_all_of_its_keys_and_leaves_nothing_behind(world: World) -> None:
    world.put("gone", b"old")
    world.run()
    call = world.transact({"a": b"1", "b": b"2", "gone": None})
    world.run()
    assert call.kind is m.Committed
    assert [world.read("a"), world.read("b"), world.read("gone")] == [b"1", b"2", None]
    world.run(3.0)
    assert not txn_state(world)


def _accept_messages(world: World) -> list[Any]:
    """Return a list that collects the messages with accepts from now on."""
    sent: list[Any] = []
    world.on_post = lambda source, target, each: not (isinstance(each, m.Accept | m.AcceptBatch) and sent.append(each))
    return sent


def test_queued_transactions_share_the_messages_of_each_phase_and_of_their_cleanup(world: World) -> None:
    world.put("first", b"v")  # until the promise ceilings are on disk, each promise has its own message
    world.run()
    sent, backlog = _accept_messages(world), world.hosts[0].node.admission._backlog
    backlog._arm()  # new requests wait for the next iteration
    calls = [world.transact({key_at(world, 0, 3 * first + at): b"v" for at in range(3)}) for first in range(8)]
    assert len(backlog) == 8
    world.run(3.0)
    assert {call.kind for call in calls} == {m.Committed}
    assert not txn_state(world)
    assert len(sent) == 4 * 2


def test_keys_of_the_coordinator_are_tried_again_after_a_silence_and_fail_at_the_deadline(world: World) -> None:
    with world.silenced(1, 2):
        short_timeout = world.transact({key_at(world, 0, at): b"v" for at in (0, 1)}, timeout_ms=200)
        long_timeout = world.transact({key_at(world, 0, at): b"v" for at in (2, 3)})
        world.run(1.5)
        assert (short_timeout.kind, long_timeout.kind) == (m.Failed, None)
    world.run(1.0)
    assert long_timeout.kind is m.Committed
    assert [world.read(key_at(world, 0, at)) for at in range(4)] == [None, None, b"v", b"v"]


def test_only_a_delete_starts_a_search_for_tombstones(world: World) -> None:
    searches = world.hosts[0].node.background.walker._deleted._waiting
    for value, expected in (b"new", 0), (None, 1):
        world.transact({"a": b"1", "b": value})
        world.run(0.1)
        assert len(searches) == expected


def test_the_returned_versions_are_the_current_versions(world: World) -> None:
    call = world.transact({"a": b"1", "b": b"2"})
    world.run()
    found = [world.get(key) for key in ("a", "b")]
    world.run()
    assert [each.reply.body[:44] for each in found] == call.reply.versions


@pytest.mark.parametrize(("checked", "position"), [("a", 0), ("b", 1), ("c", 2)])
def test_one_failed_check_aborts_the_transaction_and_reports_its_position(
    world: World, checked: str, position: int
) -> None:
    first = world.put(checked, b"old")
    world.run()
    world.put(checked, b"new")
    world.run()
    steps: dict[str, Any] = {"a": b"1", "b": b"2", "c": b"3"} | {checked: put_over(first.etag, b"x")}
    call = world.transact(steps)
    world.run()
    assert call.kind is m.ConflictAt
    assert (call.reply.position, call.reply.body[-3:]) == (position, b"new")
    assert [world.read(key) for key in "abc"] == [b"new" if key == checked else None for key in "abc"]
    world.run(2.0)
    assert not txn_state(world)


@pytest.mark.reaches(
    "older-transaction-wounds", "primary-refuses-commit", "transaction-restarts", "commit-fenced", "commit-above-fence"
)
def test_two_conflicting_transactions_commit_one_after_the_other(world: World) -> None:
    """R54: the older one goes first, and the other restarts."""
    one, other = key_at(world, 0), key_at(world, 1)
    calls = [world.transact({one: b"1", other: b"1"}), world.transact({other: b"2", one: b"2"})]
    world.run(1.0)
    assert [call.kind for call in calls] == [m.Committed, m.Committed]
    assert world.read(one) == world.read(other)


@pytest.mark.reaches("intent-renewed")
def test_many_conflicting_transactions_all_commit(world: World) -> None:
    keys = [key_at(world, index, number) for index in range(3) for number in range(2)]
    calls = [
        world.transact(dict.fromkeys((*keys[number % 6 :], *keys[: number % 6])[:3], b"%d" % number))
        for number in range(24)
    ]
    world.run(5.0)
    assert {call.kind for call in calls} == {m.Committed}
    assert not txn_state(world)


def test_explain_names_the_primary_only_to_users_who_may_read_it(world: World) -> None:
    """S6."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.on_post = lambda source, target, message: not isinstance(message, m.ForwardReply)
    world.transact({primary: b"1", secondary: b"1"})
    world.run()
    for prefix, expected in (("", f"default/{primary}"), (secondary, "another key")):
        call = Call(1, user=make_user("reader", [("read", "default", prefix)]))
        world.hosts[1].node.on_batch(call, [m.Explain(1, name_of(secondary))])
        world.run()
        assert call.reply.stats["held_by"]["decided_at"] == expected


def test_a_coordinator_crash_before_the_commit_point_changes_no_key(world: World) -> None:
    """R54: a read that meets the intent queries the primary, which fences the transaction permanently."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.put(secondary, b"old")
    world.run()
    world.on_post = lambda source, target, message: not isinstance(message, m.ForwardReply)
    call = world.transact({primary: b"1", secondary: b"1"})
    world.run()
    world.on_post = lambda source, target, message: True
    assert latest_intent(world.register(1, secondary).latest) is not None
    world.crash(0)
    assert [world.read(secondary, 1), world.read(primary, 1)] == [b"old", None]
    assert call.reply is None


def test_a_coordinator_crash_after_the_commit_point_changes_all_keys(world: World) -> None:
    """R55: every replica of the primary finds the commit record."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent)
    call = world.transact({primary: b"1", secondary: b"1"})
    world.run()
    world.on_post = lambda source, target, message: True
    assert call.kind is m.Committed
    world.crash(0)
    assert [world.read(secondary, 1), world.read(primary, 1)] == [b"1", b"1"]


def test_a_strong_write_waits_for_the_transaction_that_locks_the_key(world: World) -> None:
    """R54."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.hold(1, 0)
    call = world.transact({primary: b"1", secondary: b"1"})
    world.run()
    put = world.put(secondary, b"2")
    world.run(0.01)
    assert (call.reply, put.reply) == (None, None)
    world.release(1, 0)
    world.run(0.5)
    assert (call.kind, put.kind) == (m.Committed, m.Applied)
    assert world.read(secondary) == b"2"


@pytest.mark.parametrize("r", [1, 2])
def test_an_eventual_read_after_the_commit_sees_the_new_value(world: World, r: int) -> None:
    """R56: this holds although the secondary still has the intent."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.put(secondary, b"old")
    world.run()
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent)
    call = world.transact({primary: b"1", secondary: b"1"})
    world.run()
    assert call.kind is m.Committed
    reads = [world.get(secondary, at, strong=False, r=r) for at in (0, 1, 2)]
    world.run(0.5)
    assert [read.value for read in reads] == [b"1"] * 3


@pytest.mark.reaches("session-read-finds-intent")
def test_a_session_that_received_no_version_sees_the_new_value(world: World) -> None:
    """R49, R56: a client that retries a transaction may learn that it was applied without getting the versions."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.put(secondary, b"old")
    world.run(0.2)
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent)
    assert finished(world, world.transact({primary: b"1", secondary: b"1"})).kind is m.Committed
    reads = [world.request(at, m.SessionGet, name_of(secondary), b"", 1000, 0) for at in range(3)]
    world.run(0.5)
    assert [read.value for read in reads] == [b"1"] * 3


def test_an_eventual_write_after_the_commit_is_not_superseded(world: World) -> None:
    """R56: it would lose to the transaction's version if it were based on the secondary's old value."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.put(secondary, b"old")
    world.run()
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent)
    world.transact({primary: b"1", secondary: b"1"})
    world.run()
    write = world.write(secondary, b"later")
    world.run(0.5)
    assert write.kind is m.Applied
    assert world.read(secondary) == b"later"


@pytest.mark.reaches("intent-outlasts-grace")
def test_an_intent_that_only_checks_a_key_does_not_block_reads(world: World) -> None:
    """R54: it blocks only writes."""
    primary, checked = key_at(world, 0), key_at(world, 1)
    put = world.put(checked, b"old")
    world.run()
    replies = catch(world, m.ForwardReply)
    world.transact({primary: b"1", checked: keep(put.etag)})
    world.run(0.0)
    get, other = world.get(checked), world.put(checked, b"new")
    world.run(0.1)
    assert (get.value, other.reply) == (b"old", None)
    replies.release()
    world.run(1.0)
    assert other.kind is m.Applied


@pytest.mark.reaches("prewrite-after-resolution")
def test_a_retried_transaction_returns_the_same_versions(world: World) -> None:
    """R55."""
    fields = {"sequence": 77, "issued_at_ms": world.now_ms()}
    first = world.transact({"a": b"1", "b": b"2"}, **fields)
    world.run()
    again = world.transact({"a": b"1", "b": b"2"}, at=world.owners("a")[1], attempt=2, **fields)
    world.run()
    assert again.reply.versions == first.reply.versions
    world.run(3.0)
    assert not txn_state(world)


@pytest.mark.reaches("abort-spares-later-intent")
def test_a_slow_transaction_commits_although_waiters_query_another_node(world: World) -> None:
    """R54: the round-trip time is 100 ms, and the coordinator is not the primary key's first replica."""
    _, *secondaries = keys = key_at(world, 0), key_at(world, 1), key_at(world, 2)
    for key in keys:
        world.put(key, b"0")
    world.run(0.2)

    def travel(source: int, target: int, message: m.Message) -> bool:
        link = world.queues.setdefault((source, target), deque())
        world.hosts[source].timers.call_later(0.05, partial(link.append, pack(message)))
        return False

    world.on_post = travel
    call, writes = world.transact(dict.fromkeys(keys, b"1"), at=2), dict[str, Call]()
    for _ in range(600):
        for key in secondaries:
            if key not in writes or writes[key].reply is not None:
                writes[key] = world.put(key, b"2")
        world.run(0.005)
        if call.reply is not None:
            break
    assert call.kind is m.Committed


def test_without_a_quorum_for_one_key_nothing_is_changed() -> None:
    world = World(5)
    keys = [f"k{number}" for number in range(500)]
    primary = next(key for key in keys if set(world.owners(key)[:2]) == {0, 1})
    secondary = next(key for key in keys if set(world.owners(key)) == {2, 3, 4})
    world.crash(3)
    world.crash(4)
    call = world.transact({primary: b"1", secondary: b"1"})
    world.run(1.0)
    assert (call.code, call.outcome) == ("quorum-unreachable", "not applied")
    assert world.read(primary) is None


def test_a_crdt_in_a_transaction_keeps_concurrent_operations() -> None:
    """R56, R87: an add that arrives while the intent exists is applied after the transaction."""
    world = World(merging=("counter",))
    keys = [f"k{number}" for number in range(100)]
    primary = next(key for key in keys if world.hosts[0].node.view.of(name_of(key, "counter")).owners[0] == 0)
    secondary = next(key for key in keys if world.hosts[0].node.view.of(name_of(key, "counter")).owners[0] == 1)
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent)
    five = [[m.PUT, m.CHECK_NONE, "", b"\x015", 0]]
    call = world.transact({primary: five, secondary: five}, at=0, store="counter")
    world.run()
    add = world.request(1, m.Merge, name_of(secondary, "counter"), 1, 1000, m.ADD, b"\x012", 0, b"")
    world.run(0.1)
    world.on_post = lambda source, target, message: True
    world.run(1.0)
    assert (call.kind, add.kind) == (m.Committed, m.ItemReply)
    expected = [world.request(1, m.Get, name_of(key, "counter"), 1, 1, 1000, 0) for key in (primary, secondary)]
    world.run()
    assert [item_from_body("k", each.reply.body).value for each in expected] == [5, 7]  # type: ignore[union-attr]


@pytest.mark.parametrize(
    "attempt",
    [
        pytest.param(1, marks=pytest.mark.reaches("queued-prewrite-fenced")),
        pytest.param(2, marks=pytest.mark.reaches("prewrite-behind-later-run", "transaction-taken-over")),
    ],
)
@pytest.mark.reaches("status-check-finds-coordinator")
def test_two_coordinators_of_one_transaction_do_not_livelock(world: World, attempt: int) -> None:
    """R53, R54: each run fences the other coordinator's waiting run, which then restarts."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    runs = set()

    def post(source: int, target: int, message: m.Message) -> bool:
        if isinstance(message, m.Prewrite) and message.sequence == 77:
            runs.add((source, message.run))
        return not (isinstance(message, m.ForwardReply) and target == 0)

    world.on_post = post
    world.transact({key_at(world, 0, 1): b"0", secondary: b"0"}, at=0, since_ms=1)
    world.run()
    fields = {"sequence": 77, "issued_at_ms": world.now_ms()}
    world.transact({primary: b"1", secondary: b"1"}, at=2, **fields)
    world.transact({primary: b"1", secondary: b"1"}, at=1, attempt=attempt, **fields)
    world.run(0.4)
    assert 0 < len(runs) < 20


def test_full_disks_leave_no_key_locked(world: World) -> None:
    """R54, R68: reads succeed, and an undecided transaction is aborted."""
    primary, secondary, other = key_at(world, 0), key_at(world, 1), key_at(world, 2)
    for key in (secondary, other):
        world.put(key, b"old")
    world.run(0.2)
    lost = catch(world, m.ResolveIntent)
    assert finished(world, world.transact({primary: b"1", secondary: b"1"})).kind is m.Committed
    lost.stop()
    replies = catch(world, m.ForwardReply)
    world.transact({primary: b"2", other: b"2"})
    world.run()
    for host in world.hosts:
        host.engine.writable = False
    replies.release()
    reads = [world.get(secondary), world.get(other)]
    world.run(5.0)
    assert [read.value for read in reads] == [b"1", b"old"]
    assert not [
        key
        for index, key in txn_state(world)
        if latest_intent(world.hosts[index].node.registers.get(key.encode()).latest)
    ]


def test_a_removal_after_the_commit_removes_elements_that_the_transaction_added() -> None:
    """R56: this holds although the secondary still exposes the old value."""
    world = World(merging=("set",))
    primary, secondary = (
        next(
            key
            for key in map("k{}".format, range(200))
            if world.hosts[0].node.view.of(name_of(key, "set")).owners[0] == at
        )
        for at in (0, 1)
    )
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent)
    both = [[m.PUT, m.CHECK_NONE, "", b'\x01["a","b"]', 0]]
    assert finished(world, world.transact({primary: both, secondary: both}, at=0, store="set")).kind is m.Committed
    removal = world.request(1, m.Merge, name_of(secondary, "set"), 1, 1000, m.REMOVE, b'\x01["b"]', 0, b"")
    assert item_from_body("k", finished(world, removal, 0.5).reply.body).value == ["a"]  # type: ignore[union-attr]


@pytest.mark.parametrize("attempt", [1 << 31, 1 << 32, (1 << 64) - 1])
def test_an_excessive_attempt_number_is_rejected_before_anything_is_sent(world: World, attempt: int) -> None:
    """R53: its run numbers would not fit into a message, which would stop the node."""
    call = world.transact({key_at(world, 0): b"1", key_at(world, 1): b"1"}, attempt=attempt)
    assert call.code == "invalid-request"


@pytest.mark.parametrize("attempt", [1, pytest.param(2, marks=pytest.mark.reaches("status-check-fails"))])
def test_an_isolated_coordinator_reports_that_nothing_was_applied(world: World, attempt: int) -> None:
    """R55: the rejection covers only this attempt."""
    world.crash(1)
    world.crash(2)
    call = world.transact({"a": b"1", "b": b"2"}, at=0, attempt=attempt)
    world.run(0.1)
    assert call.refusal == ("quorum-unreachable", "not applied", 0)


@pytest.mark.reaches("eventual-operation-waits-for-intent")
def test_an_eventual_read_sees_the_new_value_while_the_intent_is_being_resolved(world: World) -> None:
    """R56: the accepted record no longer has the intent, but the committed record that reads use still does."""
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.put(secondary, b"old")
    world.run(1.0)
    finishing: list[m.Message] = []

    def pass_on(source: int, target: int, message: Any) -> bool:
        if isinstance(message, m.ResolveIntent):
            finishing.append(message)
        return not (finishing and isinstance(message, m.Accepted))

    world.on_post = pass_on
    call = world.transact({primary: b"1", secondary: b"1"}, at=0)
    world.run(0.02)
    assert call.kind is m.Committed
    get = world.get(secondary, 1, strong=False)
    world.run(0.02)
    world.on_post = lambda source, target, message: True
    world.run(2.0)
    assert get.value == b"1"


# -- large transactions (R291)


@pytest.mark.reaches("large-transaction-runs-step-itself")
def test_a_large_transaction_sends_only_the_steps_of_keys_that_another_node_has_written(world: World) -> None:
    keys = [key_at(world, at % 3, at // 3) for at in range(18)]
    world.put(keys[1], b"old", 1)
    world.run(0.1)
    steps = watch(world, m.Prewrite, m.PrewriteWithW, m.ResolveIntent)
    call = finished(world, world.transact(dict.fromkeys(keys, b"new"), 0))
    world.run(3.0)
    assert call.kind is m.Committed
    assert [step.key for *_, step in steps] == [world.row_key(keys[1])] * 2
    assert [world.read(key) for key in keys] == [b"new"] * 18
    assert not txn_state(world)


def test_two_large_transactions_that_create_the_same_keys_at_different_nodes_both_commit_whole(world: World) -> None:
    shared = [key_at(world, 2, number) for number in range(20)]
    calls = [world.transact(dict.fromkeys([key_at(world, at), *shared], b"%d" % at), at) for at in (0, 1)]
    world.run(3.0)
    assert [call.kind for call in calls] == [m.Committed] * 2
    assert len({world.read(key) for key in shared}) == 1


def test_a_read_at_the_first_replica_just_after_a_large_transaction_sees_its_write(world: World) -> None:
    keys = [key_at(world, at % 3, at // 3) for at in range(18)]
    call = world.transact(dict.fromkeys(keys, b"new"), 0)
    world.run(until=lambda: call.reply is not None)
    get = world.get(keys[1], 1)
    world.run(0.02)
    assert get.value == b"new"
