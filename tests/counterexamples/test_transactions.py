"""Multi-key transactions are atomic, are applied at most once, and terminate (R53-R56).

Three nodes replicate every key. Node 0 coordinates the transaction and is the first replica of its primary key. Node 1
is the first replica of its secondary key. Withholding replies from a coordinator simulates a pause.

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from itertools import permutations, product
from typing import Any

from support.fixed_schedules import Case, Caught, both_ways, catch, claim, finished, isolated, put, settle, watch
from support.purge_steps import GRACE_S, WINDOW_S, absent_everywhere
from support.world import Call, World, keep, put_over

from kvclient.wire.frames import pack
from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import purge, transactions


def key_at(world: World, node: int, number: int = 0) -> str:
    """Return a key whose first replica is `node`."""
    return [key for key in map("k{}".format, range(200)) if world.owners(key)[0] == node][number]


def pair(**options: Any) -> tuple[World, str, str]:
    """Return a three-node world, a primary key at node 0 and a secondary key at node 1, both with the value "old"."""
    world = World(3, **options)
    keys = key_at(world, 0), key_at(world, 1)
    for key in keys:
        put(world, b"old", world.owners(key)[0], key)
    settle(world)
    return world, *keys


def paused(world: World, steps: dict[str, Any], at: int = 0, **options: Any) -> tuple[Call, Caught]:
    """Start a transaction, and withhold the prewrite replies from its coordinator."""
    replies = catch(world, m.ForwardReply, target=at)
    call = world.transact(steps, at, **options)
    world.run()
    assert replies.messages, "no secondary has replied"
    assert call.reply is None, "the coordinator did not wait for its secondaries"
    return call, replies


def shared_id(world: World) -> dict[str, int]:
    """Return the operation id fields that two attempts of one operation share."""
    return {"sequence": 500, "issued_at_ms": world.now_ms()}


def older(world: World, secondary: str, step: Any = b"older") -> Call:
    """Start an older transaction on a secondary key at node 1, which immediately aborts the current lock holder."""
    return world.transact({key_at(world, 1, 9): b"older", secondary: step}, 1, since_ms=1)


def claim_atomic(world: World, *keys: str) -> None:
    """Check that "new" was written to all of `keys` or to none."""
    values = [world.read(key) for key in keys]
    claim(values.count(b"new") in (0, len(keys)), f"a transaction was partly applied: {values}")


# -- R55: a fenced run never commits, and a fence affects no later run


def a_fenced_run_does_not_commit() -> None:
    """K1, R55: a coordinator pauses before the commit, and a request that waits for its secondary fences the run."""
    world, primary, secondary = pair()
    call, replies = paused(world, {primary: b"new", secondary: b"new"})
    assert finished(world, older(world, secondary), 0.1).kind is m.Committed
    replies.release()
    claim(finished(world, call).kind is m.Committed, f"the transaction did not restart: {call.reply}")
    claim_atomic(world, primary, secondary)


def a_retry_takes_over_an_existing_intent() -> None:
    """K2, R54: a retry's prewrite finds the first attempt's intent and succeeds. Then a waiting request
    aborts the intent.
    """
    world, primary, secondary = pair()
    steps, name = {primary: b"new", secondary: b"new"}, shared_id(world)
    paused(world, steps, **name)
    retry, replies = paused(world, steps, 2, attempt=2, **name)
    assert finished(world, older(world, secondary), 0.1).kind is m.Committed
    replies.release()
    finished(world, retry)
    claim_atomic(world, primary, secondary)


def a_late_abort_spares_a_later_run() -> None:
    """K3, R55: the first attempt is fenced. Before its intent is removed, the retry takes it over and commits."""
    world, primary, secondary = pair()
    steps, name = {primary: b"new", secondary: b"new"}, shared_id(world)
    etag = finished(world, world.get(secondary)).etag
    paused(world, steps, **name)
    statuses = catch(world, m.ForwardReply, source=0, target=1)
    older(world, secondary, keep(etag))
    world.run()
    assert statuses.messages, "no status check was sent"
    resolves = catch(world, m.ResolveIntent)
    assert finished(world, world.transact(steps, 2, attempt=2, **name)).kind is m.Committed
    statuses.release()
    world.run()
    resolves.release()
    world.run(0.1)
    claim_atomic(world, primary, secondary)


def a_duplicate_prewrite_changes_nothing() -> None:
    """K4, R55: a duplicate Prewrite arrives after the transaction has finished and its secondary is overwritten."""
    world, primary, secondary = pair()
    prewrites = watch(world, m.Prewrite)
    assert finished(world, world.transact({primary: b"new", secondary: b"new"})).kind is m.Committed
    settle(world)
    put(world, b"later", 1, secondary)
    source, target, prewrite = prewrites[0]
    world.queues[source, target].append(pack(prewrite))
    world.run()
    claim(world.read(secondary) == b"later", "a transaction took effect twice")


def an_operation_id_names_one_transaction() -> None:
    """R53: an operation id is reused for a different transaction."""
    world, primary, secondary = pair()
    name = shared_id(world)
    paused(world, {primary: b"new", secondary: b"new"}, **name)
    finished(world, world.transact({primary: b"other", secondary: b"other"}, 2, attempt=2, **name))
    world.run(0.1)
    claim((world.read(primary), world.read(secondary)) != (b"other", b"new"), "parts of two transactions were applied")


def a_commit_needs_every_prewrite() -> None:
    """R55: one secondary's prewrite succeeds, and another's precondition fails."""
    world, primary, secondary = pair()
    refusing = key_at(world, 2)
    world.hold(0, 2)
    call = world.transact({primary: b"new", secondary: b"new", refusing: put_over("AAAA", b"new")})
    world.run()
    world.release(0, 2)
    finished(world, call)
    claim_atomic(world, primary, secondary, refusing)


# -- R55: a commit stays on record while any secondary is unresolved


def disjoint_pair(**options: Any) -> tuple[World, str, str]:
    """Return a world in which the primary and the secondary have no replica in common, and both have the
    value "old".
    """
    world = World(6, **options)
    owners = {key: set(world.owners(key)) for key in map("k{}".format, range(100))}
    primary, secondary = next(pair for pair in permutations(owners, 2) if not owners[pair[0]] & owners[pair[1]])
    for key in (primary, secondary):
        put(world, b"old", world.owners(key)[0], key, timeout_ms=100)
    settle(world)
    return world, primary, secondary


def a_commit_record_outlives_the_dedup_entry() -> None:
    """K5, R55: two replicas of the secondary are down until the outcome has expired from the deduplication table."""
    world, primary, secondary = disjoint_pair()
    away = world.owners(secondary)[:2]
    resolves = catch(world, m.ResolveIntent)
    call = world.transact({primary: b"new", secondary: b"new"}, timeout_ms=100)
    assert finished(world, call, 0.05).kind is m.Committed
    for index in away:
        world.crash(index)
    resolves.stop()
    world.run(70.0)
    put(world, b"later", world.owners(primary)[0], primary)
    for index in away:
        world.restart(index)
    claim(world.read(secondary) == b"new", "a transaction was partly applied")


def a_commit_record_stays_until_resolution_is_chosen() -> None:
    """K6, R17, R55: only one replica of the secondary accepts ResolveIntent. A second one reads that, and
    both lose power.
    """
    world, primary, secondary = disjoint_pair()
    coordinator, (one, other, third) = world.owners(primary)[0], world.owners(secondary)
    resolves = catch(world, m.ResolveIntent)
    call = world.transact({primary: b"new", secondary: b"new"}, timeout_ms=100)
    assert finished(world, call, 0.05).kind is m.Committed
    accepts = catch(world, m.Accept, source=one)
    resolves.release()
    world.run()
    assert accepts.messages, "no intent resolution was proposed"
    accepts.stop()
    world.hold(coordinator, other)
    world.hold(third, other)
    world.crash(one)
    world.restart(one)
    world.run(0.4)  # Wait until the restarted replica grants promises again.
    world.release(coordinator, other)
    world.run(0.3)
    world.crash(one)
    world.crash(other)
    world.restart(other)
    world.release(third, other)
    links = list(product((other, third), world.owners(primary)))
    for link in links:
        world.cut(*link)
    world.run(70.0)
    for link in links:
        world.reconnect(*link)
    put(world, b"later", world.owners(primary)[0], primary)
    claim(world.read(secondary, other) == b"new", "a transaction was partly applied")


def an_expired_outcome_is_not_reported_as_aborted() -> None:
    """R24, R55: a client retries after more than a minute."""
    world, primary, secondary = pair()
    steps, name = {primary: b"new", secondary: b"new"}, shared_id(world)
    assert finished(world, world.transact(steps, **name)).kind is m.Committed
    world.run(70.0)
    for index, key in enumerate((primary, secondary)):
        put(world, b"later", index, key)
    again = finished(world, world.transact(steps, 2, attempt=2, **name))
    claim(again.outcome != "not applied", "an applied transaction was reported as not applied")


def an_expired_transaction_does_not_commit_later() -> None:
    """R17, R55: only the primary's first replica has accepted the commit when all nodes lose power.

    It restarts last, after more than a minute. Meanwhile the secondary's replicas learn that the outcome is no longer
    on record.
    """
    world, primary, secondary = pair()
    _, replies = paused(world, {primary: b"new", secondary: b"new"}, timeout_ms=1000)
    accepts = catch(world, m.Accept, source=0)
    replies.release()
    world.run()
    assert accepts.messages, "no commit was proposed"
    accepts.stop()
    for index in range(3):
        world.crash(index)
    world.run(70.0)
    for index in (1, 2):
        world.restart(index)
    assert world.read(secondary, 1) == b"old"
    world.restart(0)
    world.run(3.0)
    claim_atomic(world, primary, secondary)


def a_fence_ends_with_its_transaction() -> None:
    """R24, R35: a transaction is fenced and its primary key is deleted. The fence must not prevent the purge."""
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world, primary, secondary = pair(store=store, limits=Limits(scan_pause_s=20.0))
    paused(world, {primary: b"new", secondary: b"new"}, timeout_ms=100)
    assert finished(world, older(world, secondary), 0.05).kind is m.Committed
    world.run(0.2)
    world.delete(primary, timeout_ms=100)
    world.run(WINDOW_S + 2 * GRACE_S)
    claim(absent_everywhere(world, primary), "a deleted key is never purged")


def a_refused_retry_ends_the_first_attempt() -> None:
    """K7, R55: the first attempt is slow. The second lacks a quorum for the secondary, and reports "not applied"."""
    world, primary, secondary = disjoint_pair()
    steps, name = {primary: b"new", secondary: b"new"}, shared_id(world)
    first, second, _ = world.owners(primary)
    _, replies = paused(world, steps, first, **name)
    for index in world.owners(secondary)[:2]:
        world.cut(second, index)
    retry = finished(world, world.transact(steps, second, attempt=2, **name))
    assert (retry.code, retry.outcome) == ("quorum-unreachable", "not applied")
    replies.release()
    world.run(0.5)
    claim(world.read(primary, first) == b"old", "a write reported as not applied took effect")


def a_waiting_commit_may_already_be_chosen() -> None:
    """R55: one replica of the primary alone accepts the resolution of another transaction, and a commit based on it.

    While its disk is stalled, the other replicas report the key as locked, which needs no Accept.
    """
    world, primary, remote_key = disjoint_pair()
    first_replica, other, _ = world.owners(primary)
    secondary = next(
        key for key in map("k{}".format, range(200))
        if world.owners(key)[0] == other and {*world.owners(key)} == {*world.owners(primary)}
    )  # fmt: skip
    resolves = catch(world, m.ResolveIntent)
    assert finished(world, world.transact({remote_key: b"x", primary: b"x"}), 0.01).kind is m.Committed
    settle(world, 0.01)
    accepts = catch(world, m.Accept, source=first_replica)
    resolves.release()
    world.run()
    assert accepts.messages, "no intent resolution was proposed"
    for index in world.owners(remote_key):
        world.crash(index)
    with isolated(world, first_replica):
        world.run()
    accepts.stop()
    call, replies = paused(world, {primary: b"new", secondary: b"new"}, first_replica, timeout_ms=2000)
    accepts = catch(world, m.Accept, source=first_replica)
    replies.release()
    world.run()
    assert accepts.messages, "no commit was proposed"
    world.hold_disk(first_replica)
    accepts.stop()
    world.run(2.3)
    world.crash(other)
    world.release_disk(first_replica)
    for index in world.owners(remote_key):
        world.restart(index)
    finished(world, call, 5.0)
    values = [world.read(key, first_replica) for key in (primary, secondary)]
    claim(values.count(b"new") in (0, 2), f"a transaction was partly applied: {values}")
    claim(call.outcome != "not applied" or b"new" not in values, "a write reported as not applied took effect")


# -- R54: locks and waiting


def a_write_does_not_bypass_an_intent() -> None:
    """K8, R54: a write goes through a node that missed the intent, while the transaction depends on the old value."""
    world, primary, secondary = pair()
    etag = finished(world, world.get(secondary)).etag
    missed = catch(world, m.Accept, source=1, target=2)
    call, replies = paused(world, {primary: b"new", secondary: put_over(etag, b"new")})
    missed.stop()
    write = world.put(secondary, b"other", 2)
    world.run()
    replies.release()
    kinds = [finished(world, each).kind for each in (call, write)]
    claim(kinds != [m.Committed, m.Applied] or world.read(secondary) == b"other", "a write was lost")


def paused_check(ttl_ms: int = 0) -> tuple[World, str, Call, Caught]:
    """Return a world with a paused transaction that only checks its secondary, whose value has the given TTL."""
    world, primary, secondary = pair()
    etag = put(world, b"checked", 1, secondary, ttl_ms=ttl_ms).etag
    settle(world, 0.01)
    call, replies = paused(world, {primary: b"new", secondary: keep(etag)})
    return world, secondary, call, replies


def claim_unseen(world: World, secondary: str, call: Call, replies: Caught) -> None:
    """Check that no strong read returns a different value before the transaction that checked the key commits."""
    reads = []
    for _ in range(3):
        reads.append(world.get(secondary))
        world.run(0.05)
    values = {read.value for read in reads if read.reply is not None}
    replies.release()
    is_applied = finished(world, call).kind is m.Committed
    claim(not is_applied or values <= {b"checked"}, f"{values} was read, yet the transaction's precondition held")


def a_locked_key_folds_no_eventual_write() -> None:
    """K8, R54: a round on a locked key finds an eventual write, and leaves it in the overlay."""
    world, secondary, call, replies = paused_check()
    world.write(secondary, b"eventual", 2)
    world.run()
    claim_unseen(world, secondary, call, replies)


def a_locked_key_does_not_expire() -> None:
    """K8, R54, R63."""
    world, secondary, call, replies = paused_check(ttl_ms=100)
    world.run(0.1)
    claim_unseen(world, secondary, call, replies)


def a_locked_key_is_not_purged() -> None:
    """K8, R35, R54: the secondary was deleted, and the primary's replicas are down until the tombstone is
    due for purging.
    """
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world, primary, secondary = disjoint_pair(store=store, limits=Limits(scan_pause_s=20.0))
    world.delete(secondary, timeout_ms=100)
    settle(world)
    resolves = catch(world, m.ResolveIntent)
    call = world.transact({primary: b"new", secondary: b"new"}, timeout_ms=100)
    assert finished(world, call, 0.05).kind is m.Committed
    for index in world.owners(primary):
        world.crash(index)
    resolves.stop()
    world.run(WINDOW_S + 2 * GRACE_S)
    for index in world.owners(primary):
        world.restart(index)
    world.run(5.0)
    claim(world.read(secondary) == b"new", "a transaction was partly applied")


def write_skew_is_prevented() -> None:
    """K9, R54: write skew."""
    world, one, other = pair()
    etags = {key: finished(world, world.get(key)).etag for key in (one, other)}
    calls = [world.transact({one: b"new", other: keep(etags[other])}),
             world.transact({other: b"new", one: keep(etags[one])})]  # fmt: skip
    kinds = [finished(world, call).kind for call in calls]
    claim(kinds.count(m.Committed) < 2, "write skew: both transactions committed")


def the_older_transaction_wins_a_deadlock() -> None:
    """K10, R54: each transaction locks the other's primary."""
    world, one, other = pair()
    calls = [world.transact({one: b"new", other: b"new"}), world.transact({other: b"later", one: b"later"})]
    world.run(0.1)
    claim([call.kind for call in calls] == [m.Committed, m.Committed], "two transactions wait for each other")


def the_lock_holder_goes_before_its_waiters() -> None:
    """K13, R54: a transaction is aborted at one secondary and restarts. By then the other one's queue is full."""
    world, primary, secondary = pair(limits=Limits(key_queue_max=4))
    contested = key_at(world, 1, 1)
    call, replies = paused(world, {primary: b"new", secondary: b"new", contested: b"new"})
    for number in range(2, 7):
        world.transact({key_at(world, 1, number): b"younger", secondary: b"younger"})
        world.put(secondary, b"younger")
    world.run()
    assert finished(world, older(world, contested), 0.01).kind is m.Committed
    replies.release()
    world.run(0.1)
    claim(call.kind is m.Committed, f"the lock holder is queued behind its waiters: {call.reply}")


def an_aborted_waiter_does_not_take_the_lock() -> None:
    """K14, R54: a transaction waits for a locked key while one of its preconditions fails on another key."""
    world, primary, secondary = pair()
    holder, replies = paused(world, {primary: b"new", secondary: b"new"})
    refused = world.transact({key_at(world, 2): b"x", secondary: b"x", key_at(world, 1, 1): keep("AAAA")})
    assert finished(world, refused).kind is m.ConflictAt
    replies.release()
    assert finished(world, holder).kind is m.Committed
    write = world.put(secondary, b"later")
    world.run()
    claim(write.kind is m.Applied, "an aborted transaction locked the key")


# -- R56: reads and eventual writes after the commit is acknowledged


def acknowledged_but_unresolved() -> tuple[World, str]:
    """Return a world in which a transaction is acknowledged, but the intent at its secondary is unresolved."""
    world, primary, secondary = pair()
    catch(world, m.ResolveIntent)
    assert finished(world, world.transact({primary: b"new", secondary: b"new"})).kind is m.Committed
    return world, secondary


def a_strong_read_sees_an_acknowledged_commit() -> None:
    """R56: all replicas of the secondary still agree on the old value."""
    world, secondary = acknowledged_but_unresolved()
    claim(world.read(secondary) == b"new", "a strong read was stale")


def an_eventual_write_beats_an_earlier_commit() -> None:
    """K11, R56: a write based on the secondary's old value would lose to the transaction."""
    world, secondary = acknowledged_but_unresolved()
    assert finished(world, world.write(secondary, b"later")).kind is m.Applied
    world.run(0.1)
    claim(world.read(secondary) == b"later", "a write lost to an earlier transaction")


def an_eventual_read_sees_an_acknowledged_commit() -> None:
    """K12, R56: Dapr clients expect to read their own writes through the same node."""
    world, secondary = acknowledged_but_unresolved()
    claim(finished(world, world.get(secondary, strong=False)).value == b"new", "a client does not see its own write")


def a_fence_is_not_final_before_the_deadline() -> None:
    """R24, R55: one retry lacks a quorum for the secondary, and a later one commits above its fence."""
    world, primary, secondary = disjoint_pair()
    steps, name = {primary: b"new", secondary: b"new"}, shared_id(world)
    first, second, _ = world.owners(primary)
    for index in world.owners(secondary)[:2]:
        world.cut(second, index)
    refused = finished(world, world.transact(steps, second, attempt=2, **name)).reply
    assert finished(world, world.transact(steps, first, attempt=3, **name)).kind is m.Committed
    claim(not refused.is_final, "a transaction committed after its final rejection")


# -- R216: a retry may have another primary


def a_refusal_binds_a_reordered_retry() -> None:
    """K15: the primary records a conflict, and the retry makes that key a secondary."""
    world, first, second = pair()
    name, stale = shared_id(world), put_over("?", b"new")
    assert finished(world, world.transact({first: stale, second: b"new"}, attempt=2, **name)).kind is m.ConflictAt
    settle(world)
    retry = finished(world, world.transact({second: b"new", first: stale}, attempt=2, **name))
    claim(retry.kind is m.ConflictAt, f"a failed condition was skipped: {retry.reply}")
    claim_atomic(world, first, second)


def a_reordered_retry_commits_above_a_fence() -> None:
    """K15: a waiting request fences the first attempt, and the retry makes the fenced key a secondary."""
    world, first, second = pair()
    name = shared_id(world)
    paused(world, {first: b"new", second: b"new"}, attempt=2, **name)
    assert finished(world, older(world, second), 0.1).kind is m.Committed
    assert finished(world, world.transact({second: b"new", first: b"new"}, attempt=2, **name)).kind is m.Committed
    claim_atomic(world, first, second)


def a_reordered_retry_does_not_abort_a_commit() -> None:
    """K16: the secondaries of a committed transaction are unresolved, and the retry makes one of them its primary."""
    world, first, second = pair()
    name, third = shared_id(world), key_at(world, 2)
    resolves = catch(world, m.ResolveIntent, source=0)
    assert finished(world, world.transact(dict.fromkeys((first, second, third), b"new"), **name)).kind is m.Committed
    finished(world, world.transact(dict.fromkeys((second, first, third), b"new"), attempt=2, **name))
    world.run()
    resolves.release()
    claim_atomic(world, first, second, third)


def a_late_abort_spares_the_intent_of_another_primary() -> None:
    """K17: two nodes resolve the first attempt's intent, and one learns of the fence after the retry has committed."""
    world, first, second = pair()
    name, third = shared_id(world), key_at(world, 2)
    stalled, delayed = catch(world, m.Prewrite, source=0, target=1), catch(world, m.Prewrite, source=1, target=2)
    world.transact(dict.fromkeys((first, second, third), b"new"), 0, attempt=2, **name)
    retry = world.transact(dict.fromkeys((second, first, third), b"new"), 1, attempt=2, **name)
    world.run()
    stalled.stop()
    fence = catch(world, m.ForwardReply, source=0, target=1)
    for node in (1, 2):  # older transactions that only check the third key
        world.transact({third: keep(""), key_at(world, node, 9): b"older"}, node, since_ms=1)
        world.run(0.01)
    resolves = catch(world, m.ResolveIntent, source=1)
    delayed.release()
    assert finished(world, retry).kind is m.Committed
    fence.release()
    world.run(0.01)
    resolves.release()
    claim_atomic(world, first, second, third)


def attempts_in_opposite_orders_do_not_deadlock() -> None:
    """Each of two attempts locks the other's primary, and neither is older."""
    world, first, second = pair()
    name = shared_id(world)
    orders = permutations((first, second))
    calls = [world.transact(dict.fromkeys(keys, b"new"), attempt=2, **name) for keys in orders]
    world.run(1.0)
    claim(all(isinstance(call.reply, m.Committed) for call in calls), "the attempts wait for each other")
    claim_atomic(world, first, second)


CASES = [
    Case("R24, R55", a_fence_is_not_final_before_the_deadline, transactions.fence_before_the_deadline_is_final),
    Case("R216", a_refusal_binds_a_reordered_retry, transactions.prewrite_takes_any_outcome_for_a_commit),
    Case("R216", a_reordered_retry_commits_above_a_fence, transactions.prewrite_takes_any_outcome_for_a_commit),
    Case("R216", a_reordered_retry_does_not_abort_a_commit, transactions.secondary_decides_the_transaction),
    Case(
        "R216",
        a_late_abort_spares_the_intent_of_another_primary,
        transactions.abort_discards_the_intents_of_any_primary,
    ),
    Case("R216", attempts_in_opposite_orders_do_not_deadlock, transactions.older_transaction_has_no_priority),
    Case("R55", a_fenced_run_does_not_commit, transactions.status_check_leaves_no_fence),
    Case("R54", a_retry_takes_over_an_existing_intent, transactions.intent_keeps_old_run_number),
    Case("R55", a_late_abort_spares_a_later_run, transactions.abort_rolls_back_every_run),
    Case("R55", a_duplicate_prewrite_changes_nothing, transactions.secondary_does_not_record_outcome),
    Case("R53", an_operation_id_names_one_transaction, transactions.intent_digest_is_not_compared),
    Case("R55", a_commit_needs_every_prewrite, transactions.commit_after_first_prewrite),
    Case("R55", a_commit_record_outlives_the_dedup_entry, transactions.commit_record_expires_with_dedup_entry),
    Case("R55", a_commit_record_outlives_the_dedup_entry, transactions.commit_record_is_cleared_without_acks),
    Case(
        "R17, R55",
        a_commit_record_stays_until_resolution_is_chosen,
        transactions.intent_is_assumed_resolved_without_accept,
    ),
    Case(
        "R24, R55", an_expired_outcome_is_not_reported_as_aborted, transactions.forgotten_outcome_is_reported_as_abort
    ),
    Case(
        "R17, R55",
        an_expired_transaction_does_not_commit_later,
        transactions.forgotten_outcome_is_reported_without_accept,
    ),
    Case("R24, R35", a_fence_ends_with_its_transaction, transactions.fences_never_expire),
    Case("R55", a_refused_retry_ends_the_first_attempt, transactions.restarted_run_outranks_next_attempt),
    Case("R55", a_refused_retry_ends_the_first_attempt, transactions.abort_is_reported_without_fence),
    Case("R21, R55", a_waiting_commit_may_already_be_chosen, transactions.blocked_round_clears_may_be_chosen),
    Case("R54", a_write_does_not_bypass_an_intent, transactions.writes_ignore_intents),
    Case("R54", a_locked_key_folds_no_eventual_write, transactions.overlay_is_folded_under_intent),
    Case("R54, R63", a_locked_key_does_not_expire, transactions.values_expire_under_intents),
    Case("R35, R54", a_locked_key_is_not_purged, purge.purge_drops_live_dedup_table),
    Case("R54", write_skew_is_prevented, transactions.check_only_key_is_not_locked),
    Case("R54", the_older_transaction_wins_a_deadlock, transactions.older_transaction_has_no_priority),
    Case("R54", the_lock_holder_goes_before_its_waiters, transactions.lock_holder_waits_in_queue),
    Case("R54", an_aborted_waiter_does_not_take_the_lock, transactions.abort_skips_queued_prewrites),
    Case("R56", a_strong_read_sees_an_acknowledged_commit, transactions.strong_reads_ignore_intents),
    Case("R56", an_eventual_write_beats_an_earlier_commit, transactions.eventual_operations_ignore_intents),
    Case("R56", an_eventual_read_sees_an_acknowledged_commit, transactions.eventual_operations_ignore_intents),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
