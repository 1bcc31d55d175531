"""Multi-key transactions are atomic, are applied at most once, and terminate (R53-R56).

Three nodes replicate every key. Node 0 coordinates the transaction and is the first replica of its primary key. Node 1
is the first replica of its secondary key. Withholding replies from a coordinator simulates a pause.

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from itertools import permutations, product
from typing import Any

from reaping import GRACE_S, WINDOW_S, absent_everywhere
from schedule import Case, Caught, both_ways, catch, claim, finished, isolated, put, settle, watch
from world import Call, World, keep, put_over

from kvclient.wire import messages as m
from kvclient.wire.frames import pack
from kvnode.config import Limits, StoreConfig
from scripts.harness.simulator.mutants import purge, transactions


def key_at(world: World, primary: int, number: int = 0) -> str:
    """Return a key whose first replica is the node `primary`."""
    return [key for key in map("k{}".format, range(200)) if world.owners(key)[0] == primary][number]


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
    answers = catch(world, m.ForwardReply, target=at)
    call = world.transact(steps, at, **options)
    world.run()
    assert answers.messages, "no follower has answered"
    assert call.reply is None, "it did not wait for its followers"
    return call, answers


def named(world: World) -> dict[str, int]:
    """Return the operation id fields that two attempts of one operation share."""
    return {"sequence": 500, "issued_at_ms": world.now_ms()}


def older(world: World, follower: str, wanted: Any = b"older") -> Call:
    """Start an older transaction on a secondary key at node 1, which immediately aborts the current lock holder."""
    return world.transact({key_at(world, 1, 9): b"older", follower: wanted}, 1, since_ms=1)


def claim_whole(world: World, *keys: str) -> None:
    """Check that "new" was written to all of `keys` or to none."""
    shown = [world.read(key) for key in keys]
    claim(shown.count(b"new") in (0, len(keys)), f"half of a transaction is there: {shown}")


# -- R55: a fenced run never commits, and a fence affects no later run


def who_was_refused_does_not_decide() -> None:
    """R55: a coordinator pauses before the commit, and a request that waits for its secondary fences the run."""
    world, decider, follower = pair()
    call, answers = paused(world, {decider: b"new", follower: b"new"})
    assert finished(world, older(world, follower), 0.1).kind is m.Committed
    answers.release()
    claim(finished(world, call).kind is m.Committed, f"it did not begin again: {call.reply}")
    claim_whole(world, decider, follower)


def who_finds_an_intent_takes_it_over() -> None:
    """R54: a retry's prewrite finds the first attempt's intent and succeeds. Then a waiting request
    aborts the intent.
    """
    world, decider, follower = pair()
    steps, name = {decider: b"new", follower: b"new"}, named(world)
    paused(world, steps, **name)
    retry, answers = paused(world, steps, 2, attempt=2, **name)
    assert finished(world, older(world, follower), 0.1).kind is m.Committed
    answers.release()
    finished(world, retry)
    claim_whole(world, decider, follower)


def a_late_refusal_spares_a_later_run() -> None:
    """R55: the first attempt is fenced. Before its intent is removed, the retry takes the intent over and commits."""
    world, decider, follower = pair()
    steps, name = {decider: b"new", follower: b"new"}, named(world)
    etag = finished(world, world.get(follower)).etag
    paused(world, steps, **name)
    fates = catch(world, m.ForwardReply, source=0, target=1)
    older(world, follower, keep(etag))
    world.run()
    assert fates.messages, "nobody has asked"
    finishes = catch(world, m.ResolveIntent)
    assert finished(world, world.transact(steps, 2, attempt=2, **name)).kind is m.Committed
    fates.release()
    world.run()
    finishes.release()
    world.run(0.1)
    claim_whole(world, decider, follower)


def a_repeated_intent_changes_nothing_again() -> None:
    """R55: a duplicate Prewrite arrives after the transaction has finished and its secondary has been overwritten."""
    world, decider, follower = pair()
    intends = watch(world, m.Prewrite)
    assert finished(world, world.transact({decider: b"new", follower: b"new"})).kind is m.Committed
    settle(world)
    put(world, b"later", 1, follower)
    source, target, intend = intends[0]
    world.queues[source, target].append(pack(intend))
    world.run()
    claim(world.read(follower) == b"later", "a transaction took effect twice")


def one_name_is_one_transaction() -> None:
    """R53: an operation id is reused for a different transaction."""
    world, decider, follower = pair()
    name = named(world)
    paused(world, {decider: b"new", follower: b"new"}, **name)
    finished(world, world.transact({decider: b"other", follower: b"other"}, 2, attempt=2, **name))
    world.run(0.1)
    claim((world.read(decider), world.read(follower)) != (b"other", b"new"), "halves of two transactions are there")


def nobody_decides_before_all_are_ready() -> None:
    """R55: one secondary's prewrite succeeds, and another's precondition fails."""
    world, decider, follower = pair()
    refusing = key_at(world, 2)
    world.hold(0, 2)
    call = world.transact({decider: b"new", follower: b"new", refusing: put_over("AAAA", b"new")})
    world.run()
    world.release(0, 2)
    finished(world, call)
    claim_whole(world, decider, follower, refusing)


# -- R55: a commit stays on record while any secondary is unresolved


def strangers(**options: Any) -> tuple[World, str, str]:
    """Return a world in which the primary and the secondary have no replica in common, and both have the
    value "old".
    """
    world = World(6, **options)
    owners = {key: set(world.owners(key)) for key in map("k{}".format, range(100))}
    decider, follower = next(pair for pair in permutations(owners, 2) if not owners[pair[0]] & owners[pair[1]])
    for key in (decider, follower):
        put(world, b"old", world.owners(key)[0], key, timeout_ms=100)
    settle(world)
    return world, decider, follower


def a_debt_outlives_the_window() -> None:
    """R55: two replicas of the secondary are down until the outcome has expired from the deduplication table."""
    world, decider, follower = strangers()
    away = world.owners(follower)[:2]
    finishes = catch(world, m.ResolveIntent)
    call = world.transact({decider: b"new", follower: b"new"}, timeout_ms=100)
    assert finished(world, call, 0.05).kind is m.Committed
    for index in away:
        world.crash(index)
    finishes.stop()
    world.run(70.0)
    put(world, b"later", world.owners(decider)[0], decider)
    for index in away:
        world.restart(index)
    claim(world.read(follower) == b"new", "half of a transaction is there")


def a_debt_is_paid_when_that_is_chosen() -> None:
    """R17, R55: only one replica of the secondary accepts ResolveIntent. A second one reads that, and
    both lose power.
    """
    world, decider, follower = strangers()
    coordinator, (one, other, third) = world.owners(decider)[0], world.owners(follower)
    finishes = catch(world, m.ResolveIntent)
    call = world.transact({decider: b"new", follower: b"new"}, timeout_ms=100)
    assert finished(world, call, 0.05).kind is m.Committed
    accepts = catch(world, m.Accept, source=one)
    finishes.release()
    world.run()
    assert accepts.messages, "nobody has finished"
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
    links = list(product((other, third), world.owners(decider)))
    for link in links:
        world.cut(*link)
    world.run(70.0)
    for link in links:
        world.reconnect(*link)
    put(world, b"later", world.owners(decider)[0], decider)
    claim(world.read(follower, other) == b"new", "half of a transaction is there")


def what_is_forgotten_was_not_refused() -> None:
    """R24, R55: a client retries after more than a minute."""
    world, decider, follower = pair()
    steps, name = {decider: b"new", follower: b"new"}, named(world)
    assert finished(world, world.transact(steps, **name)).kind is m.Committed
    world.run(70.0)
    for index, key in enumerate((decider, follower)):
        put(world, b"later", index, key)
    again = finished(world, world.transact(steps, 2, attempt=2, **name))
    claim(again.outcome != "not applied", "what took effect was reported as not applied")


def what_is_forgotten_is_not_decided_later() -> None:
    """R17, R55: only the primary's first replica has accepted the commit when all nodes lose power.

    It restarts last, after more than a minute. Meanwhile the secondary's replicas learn that the outcome is no longer
    on record.
    """
    world, decider, follower = pair()
    _, answers = paused(world, {decider: b"new", follower: b"new"}, timeout_ms=1000)
    accepts = catch(world, m.Accept, source=0)
    answers.release()
    world.run()
    assert accepts.messages, "nothing was decided"
    accepts.stop()
    for index in range(3):
        world.crash(index)
    world.run(70.0)
    for index in (1, 2):
        world.restart(index)
    assert world.read(follower, 1) == b"old"
    world.restart(0)
    world.run(3.0)
    claim_whole(world, decider, follower)


def a_fence_ends_with_its_transaction() -> None:
    """R24, R35: a transaction is fenced and its primary key is deleted. The fence must not prevent the purge."""
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world, decider, follower = pair(store=store, limits=Limits(scan_pause_s=20.0))
    paused(world, {decider: b"new", follower: b"new"}, timeout_ms=100)
    assert finished(world, older(world, follower), 0.05).kind is m.Committed
    world.run(0.2)
    world.delete(decider, timeout_ms=100)
    world.run(WINDOW_S + 2 * GRACE_S)
    claim(absent_everywhere(world, decider), "a deleted key is never purged")


def a_refused_retry_ends_the_first_attempt() -> None:
    """R55: the first attempt is slow. The second cannot reach a quorum for the secondary, and reports "not applied"."""
    world, decider, follower = strangers()
    steps, name = {decider: b"new", follower: b"new"}, named(world)
    first, second, _ = world.owners(decider)
    _, answers = paused(world, steps, first, **name)
    for index in world.owners(follower)[:2]:
        world.cut(second, index)
    retry = finished(world, world.transact(steps, second, attempt=2, **name))
    assert (retry.code, retry.outcome) == ("quorum-unreachable", "not applied")
    answers.release()
    world.run(0.5)
    claim(world.read(decider, first) == b"old", "what was reported as not applied took effect")


def what_waits_may_have_been_decided() -> None:
    """R55: one replica of the primary alone accepts the resolution of another transaction, and a commit based on it.

    While its disk is stalled, the other replicas report the key as locked, which needs no Accept.
    """
    world, decider, stranger = strangers()
    home, other, _ = world.owners(decider)
    follower = next(
        key for key in map("k{}".format, range(200))
        if world.owners(key)[0] == other and {*world.owners(key)} == {*world.owners(decider)}
    )  # fmt: skip
    finishes = catch(world, m.ResolveIntent)
    assert finished(world, world.transact({stranger: b"x", decider: b"x"}), 0.01).kind is m.Committed
    settle(world, 0.01)
    accepts = catch(world, m.Accept, source=home)
    finishes.release()
    world.run()
    assert accepts.messages, "nobody has finished"
    for index in world.owners(stranger):
        world.crash(index)
    with isolated(world, home):
        world.run()
    accepts.stop()
    call, answers = paused(world, {decider: b"new", follower: b"new"}, home, timeout_ms=2000)
    accepts = catch(world, m.Accept, source=home)
    answers.release()
    world.run()
    assert accepts.messages, "nothing was decided"
    world.hold_disk(home)
    accepts.stop()
    world.run(2.3)
    world.crash(other)
    world.release_disk(home)
    for index in world.owners(stranger):
        world.restart(index)
    finished(world, call, 5.0)
    shown = [world.read(key, home) for key in (decider, follower)]
    claim(shown.count(b"new") in (0, 2), f"half of a transaction is there: {shown}")
    claim(call.outcome != "not applied" or b"new" not in shown, "what was reported as not applied took effect")


# -- R54: locks and waiting


def a_write_passes_no_intent() -> None:
    """R54: a write goes through a node that missed the intent, while the transaction depends on the previous value."""
    world, decider, follower = pair()
    etag = finished(world, world.get(follower)).etag
    missed = catch(world, m.Accept, source=1, target=2)
    call, answers = paused(world, {decider: b"new", follower: put_over(etag, b"new")})
    missed.stop()
    write = world.put(follower, b"other", 2)
    world.run()
    answers.release()
    kinds = [finished(world, each).kind for each in (call, write)]
    claim(kinds != [m.Committed, m.Applied] or world.read(follower) == b"other", "a write was lost")


def paused_check(ttl_ms: int = 0) -> tuple[World, str, Call, Caught]:
    """Return a world with a paused transaction that only checks its secondary, whose value has the given TTL."""
    world, decider, follower = pair()
    etag = put(world, b"checked", 1, follower, ttl_ms=ttl_ms).etag
    settle(world, 0.01)
    call, answers = paused(world, {decider: b"new", follower: keep(etag)})
    return world, follower, call, answers


def claim_unseen(world: World, follower: str, call: Call, answers: Caught) -> None:
    """Check that no strong read returns a different value before the transaction that checked the key commits."""
    reads = []
    for _ in range(3):
        reads.append(world.get(follower))
        world.run(0.05)
    shown = {read.value for read in reads if read.reply is not None}
    answers.release()
    is_applied = finished(world, call).kind is m.Committed
    claim(not is_applied or shown <= {b"checked"}, f"{shown} was read before the check, which held all the same")


def what_is_held_takes_no_eventual_write() -> None:
    """R54: a round on a locked key finds an eventual write, and leaves it in the overlay."""
    world, follower, call, answers = paused_check()
    world.write(follower, b"eventual", 2)
    world.run()
    claim_unseen(world, follower, call, answers)


def what_is_held_does_not_expire() -> None:
    """R54, R63."""
    world, follower, call, answers = paused_check(ttl_ms=100)
    world.run(0.1)
    claim_unseen(world, follower, call, answers)


def what_is_held_is_not_purged() -> None:
    """R35, R54: the secondary was deleted, and the primary's replicas are down until the tombstone is
    due for purging.
    """
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world, decider, follower = strangers(store=store, limits=Limits(scan_pause_s=20.0))
    world.delete(follower, timeout_ms=100)
    settle(world)
    finishes = catch(world, m.ResolveIntent)
    call = world.transact({decider: b"new", follower: b"new"}, timeout_ms=100)
    assert finished(world, call, 0.05).kind is m.Committed
    for index in world.owners(decider):
        world.crash(index)
    finishes.stop()
    world.run(WINDOW_S + 2 * GRACE_S)
    for index in world.owners(decider):
        world.restart(index)
    world.run(5.0)
    claim(world.read(follower) == b"new", "half of a transaction is there")


def two_do_not_write_what_the_other_checks() -> None:
    """R54: write skew."""
    world, one, other = pair()
    etags = {key: finished(world, world.get(key)).etag for key in (one, other)}
    calls = [world.transact({one: b"new", other: keep(etags[other])}),
             world.transact({other: b"new", one: keep(etags[one])})]  # fmt: skip
    kinds = [finished(world, call).kind for call in calls]
    claim(kinds.count(m.Committed) < 2, "both have won, and neither check held in the end")


def the_older_one_goes_first() -> None:
    """R54: each transaction locks the other's primary."""
    world, one, other = pair()
    calls = [world.transact({one: b"new", other: b"new"}), world.transact({other: b"later", one: b"later"})]
    world.run(0.1)
    claim([call.kind for call in calls] == [m.Committed, m.Committed], "two transactions wait for each other")


def who_holds_a_key_goes_before_those_who_wait_for_it() -> None:
    """R54: a transaction is aborted at one secondary and restarts. By then the other secondary's queue is full."""
    world, decider, follower = pair(limits=Limits(key_queue_max=4))
    contested = key_at(world, 1, 1)
    call, answers = paused(world, {decider: b"new", follower: b"new", contested: b"new"})
    for number in range(2, 7):
        world.transact({key_at(world, 1, number): b"younger", follower: b"younger"})
        world.put(follower, b"younger")
    world.run()
    assert finished(world, older(world, contested), 0.01).kind is m.Committed
    answers.release()
    world.run(0.1)
    claim(call.kind is m.Committed, f"who holds a key waits for those who wait for it: {call.reply}")


def who_was_refused_does_not_hold_a_key_at_its_turn() -> None:
    """R54: a transaction waits for a locked key while one of its preconditions fails on another key."""
    world, decider, follower = pair()
    holder, answers = paused(world, {decider: b"new", follower: b"new"})
    refused = world.transact({key_at(world, 2): b"x", follower: b"x", key_at(world, 1, 1): keep("AAAA")})
    assert finished(world, refused).kind is m.ConflictAt
    answers.release()
    assert finished(world, holder).kind is m.Committed
    write = world.put(follower, b"later")
    world.run()
    claim(write.kind is m.Applied, "a key is held for nobody")


# -- R56: reads and eventual writes after the commit is acknowledged


def answered_before_its_end() -> tuple[World, str]:
    """Return a world in which a transaction is acknowledged, but the intent at its secondary is unresolved."""
    world, decider, follower = pair()
    catch(world, m.ResolveIntent)
    assert finished(world, world.transact({decider: b"new", follower: b"new"})).kind is m.Committed
    return world, follower


def a_strong_read_after_the_answer_shows_it() -> None:
    """R56: all replicas of the secondary still agree on the old value."""
    world, follower = answered_before_its_end()
    claim(world.read(follower) == b"new", "a strong read was stale")


def an_eventual_write_after_the_answer_stands() -> None:
    """R56: a write based on the secondary's old value would lose to the transaction."""
    world, follower = answered_before_its_end()
    assert finished(world, world.write(follower, b"later")).kind is m.Applied
    world.run(0.1)
    claim(world.read(follower) == b"later", "a write has lost to one that was over before")


def an_eventual_read_after_the_answer_shows_it() -> None:
    """R56: Dapr clients expect to read their own writes through the same node."""
    world, follower = answered_before_its_end()
    claim(finished(world, world.get(follower, strong=False)).value == b"new", "a client does not see its own write")


CASES = [
    Case("R55", who_was_refused_does_not_decide, transactions.status_check_leaves_no_fence),
    Case("R54", who_finds_an_intent_takes_it_over, transactions.intent_keeps_old_run_number),
    Case("R55", a_late_refusal_spares_a_later_run, transactions.abort_rolls_back_every_run),
    Case("R55", a_repeated_intent_changes_nothing_again, transactions.secondary_does_not_record_outcome),
    Case("R53", one_name_is_one_transaction, transactions.intent_digest_is_not_compared),
    Case("R55", nobody_decides_before_all_are_ready, transactions.commit_after_first_prewrite),
    Case("R55", a_debt_outlives_the_window, transactions.commit_record_expires_with_dedup_entry),
    Case("R55", a_debt_outlives_the_window, transactions.commit_record_is_cleared_without_acks),
    Case("R17, R55", a_debt_is_paid_when_that_is_chosen, transactions.intent_is_assumed_resolved_without_accept),
    Case("R24, R55", what_is_forgotten_was_not_refused, transactions.forgotten_outcome_is_reported_as_abort),
    Case("R17, R55", what_is_forgotten_is_not_decided_later, transactions.forgotten_outcome_is_reported_without_accept),
    Case("R24, R35", a_fence_ends_with_its_transaction, transactions.fences_never_expire),
    Case("R55", a_refused_retry_ends_the_first_attempt, transactions.restarted_run_outranks_next_attempt),
    Case("R55", a_refused_retry_ends_the_first_attempt, transactions.abort_is_reported_without_fence),
    Case("R21, R55", what_waits_may_have_been_decided, transactions.blocked_round_clears_may_be_chosen),
    Case("R54", a_write_passes_no_intent, transactions.writes_ignore_intents),
    Case("R54", what_is_held_takes_no_eventual_write, transactions.overlay_is_folded_under_intent),
    Case("R54, R63", what_is_held_does_not_expire, transactions.values_expire_under_intents),
    Case("R35, R54", what_is_held_is_not_purged, purge.purge_drops_live_dedup_table),
    Case("R54", two_do_not_write_what_the_other_checks, transactions.check_only_key_is_not_locked),
    Case("R54", the_older_one_goes_first, transactions.older_transaction_has_no_priority),
    Case("R54", who_holds_a_key_goes_before_those_who_wait_for_it, transactions.lock_holder_waits_in_queue),
    Case("R54", who_was_refused_does_not_hold_a_key_at_its_turn, transactions.abort_skips_queued_prewrites),
    Case("R56", a_strong_read_after_the_answer_shows_it, transactions.strong_reads_ignore_intents),
    Case("R56", an_eventual_write_after_the_answer_stands, transactions.eventual_operations_ignore_intents),
    Case("R56", an_eventual_read_after_the_answer_shows_it, transactions.eventual_operations_ignore_intents),
]

test_the_counterexample_is_excluded, test_it_comes_back_without_its_rule = both_ways(CASES)
