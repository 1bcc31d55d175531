"""Retried operations take effect exactly once, and their outcomes are reported correctly (R14, R17, R18, R21-R25, R34).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import msgpack
from support.fixed_schedules import Case, both_ways, catch, claim, finished, propose_and_die, put, settle, trio
from support.world import World

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import retries

RIVAL = b"rival..."


# -- R23: the deduplication table


def a_refusal_outlives_a_delayed_first_attempt() -> None:
    """R23: the second attempt of a create is rejected and the key is deleted. The delayed first attempt
    must not run.
    """
    world, a, b, c = trio(old=b"there")
    issued = world.now_ms()
    second = finished(world, world.put("k", b"mine", a, create=True, sequence=500, attempt=2))
    claim(second.kind is m.Conflict, str(second.reply))
    finished(world, world.delete("k", b, series=RIVAL))
    first = finished(world, world.put("k", b"mine", c, create=True, sequence=500, issued_at_ms=issued))
    claim(first.kind is not m.Applied and world.read("k", a) is None, "a refused create took effect")


def retried_after(between) -> None:  # type: ignore[no-untyped-def]
    world, a, b, c = trio(old=b"base")
    issued = world.now_ms()
    first = put(world, b"once", a, sequence=600)
    settle(world)
    between(world, a, b, c)
    settle(world)
    before = world.read("k", a)
    again = finished(world, world.put("k", b"once", b, sequence=600, attempt=2, issued_at_ms=issued))
    claim(again.kind is m.Applied and again.etag == first.etag, f"the retry was not recognized: {again.reply}")
    claim(world.read("k", a) == before, "an applied operation was applied again")


def a_fold_keeps_the_dedup_table() -> None:
    """R15, R24: folding an eventual write must keep the deduplication table."""

    def eventual_write(world: World, a: int, b: int, c: int) -> None:
        finished(world, world.write("k", b"eventual", a))
        finished(world, world.put("k", b"x", a, etag="folds, and refuses"))

    retried_after(eventual_write)


def an_overwrite_keeps_the_dedup_table() -> None:
    """C14: an unconditional write must keep the deduplication table."""
    retried_after(lambda world, a, b, c: put(world, b"blind", b, series=RIVAL))


def a_delete_keeps_the_dedup_table() -> None:
    """R34: a tombstone must keep the deduplication table."""
    retried_after(lambda world, a, b, c: finished(world, world.delete("k", c, series=RIVAL)))


def a_transaction_keeps_the_dedup_table() -> None:
    """R24: a transaction must keep the deduplication table."""
    steps = change_steps([[m.PUT, 0, "", b"\0t", 0], [m.DELETE, 0, "", b"", 0]])
    retried_after(lambda world, a, b, c: finished(world, world.mutate("k", m.TRANSACT, steps, a, series=RIVAL)))


def change_steps(steps: list[list[object]]) -> bytes:
    return bytes(msgpack.packb(steps))


# -- R18: the base record already contains the operation


def a_retry_completes_its_own_proposal() -> None:
    """C3: one replica accepts a CAS. The retry finds its own record, and must not report the visible
    write as failed.
    """
    world, a, b, _c = trio()
    etag = put(world, b"0", b).etag
    settle(world)
    accepts = catch(world, m.Accept, source=a)
    call = world.put("k", b"1", a, etag=etag)
    world.run(0.5)
    accepts.stop()
    finished(world, call)
    claim(call.kind is m.Applied and world.read("k", b) == b"1", f"reported {call.reply}, reads {world.read('k', b)!r}")


# -- C2, R25, R29: an eventual write keeps its version in every retry


def stamped(world: World, at: int) -> bytes:
    call = finished(world, world.request(at, m.GetTimestamp, b"default\0k", 5000, b""))
    assert call.reply is not None
    assert type(call.reply) is m.TimestampReply
    return bytes(call.reply.stamp)


def a_timestamped_write_takes_effect_once() -> None:
    """C2, M7f: a write that is resent through another coordinator must not overwrite a CAS that was based on it."""
    world, a, b, c = trio(old=b"old")
    stamp = stamped(world, a)
    lost = catch(world, m.Written)
    world.write("k", b"w", b, stamp=stamp, w=3)
    world.run(0.1)
    lost.stop()
    shown = world.get("k", c)
    finished(world, shown)
    claim(shown.value == b"w", "the write is not there")
    cas = finished(world, world.put("k", b"x", c, etag=shown.etag))
    claim(cas.kind is m.Applied, str(cas.reply))
    for at in (a, b, c):
        again = finished(world, world.write("k", b"w", at, stamp=stamp, w=2))
        claim(again.kind is m.Applied, "a repeated write must be acknowledged")
    settle(world)
    claim(world.read("k", a) == b"x", "an eventual write took effect twice and destroyed a CAS")


# -- R17: a rejection needs proof that the base is chosen


def refused_on(etag: str) -> None:
    world, a, b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"maybe", c))
    to_b = catch(world, source=b), catch(world, target=b)
    call = finished(world, world.put("k", b"x", c, etag=etag), 3.0)
    for caught in to_b:
        caught.stop()
    world.crash(c)
    now = world.read("k", a)
    claim(
        call.kind is not m.Conflict or call.value == now, f"a conflict returned {call.reply}, and then {now!r} was read"
    )


def a_failed_check_returns_only_a_chosen_value() -> None:
    """C8, M3 (CASSANDRA-12126): a failing CAS must not return a value that is at one replica only and
    later vanishes.
    """
    refused_on("AAAA")


def an_unparsable_etag_needs_evidence_too() -> None:
    """R17: an unparsable ETag is a mismatch, and needs the same proof."""
    refused_on("no etag at all!")


def a_failed_condition_on_an_absent_key_changes_nothing() -> None:
    """R17: Q1 empty promises prove that the key is absent, so the rejection needs no record."""
    world, a, b, c = trio()
    call = finished(world, world.delete("k", a, etag="AAAA"))
    claim(call.kind is m.Conflict, str(call.reply))
    claim(all(world.register(index, "k").is_absent for index in (a, b, c)), "a tombstone was made")


# -- R14: a read never joins a quorum read that is already in flight


def a_read_never_joins_one_already_sent() -> None:
    """R14: a read that starts after an acknowledged write must not use digests from before that write."""
    world, a, b, _c = trio(old=b"old")
    digests = catch(world, m.BatchReply, target=a)
    first = world.get("k", a)
    world.run()
    assert digests.messages
    catch(world, m.Accept, source=b, target=a)
    put(world, b"new", b)
    second = world.get("k", a)
    digests.release()
    finished(world, first)
    finished(world, second)
    claim(second.value == b"new", "a strong read was stale")


def an_acknowledged_operation_is_not_run_again() -> None:
    """R23: a duplicate request arrives after its series has advanced and its outcome was dropped."""
    world, a, b, _c = trio()
    issued = world.now_ms()
    put(world, b"once", a, sequence=700)
    put(world, b"later", a, sequence=701, mark=701)
    late = finished(world, world.put("k", b"once", b, sequence=700, issued_at_ms=issued))
    claim(late.kind is not m.Applied and world.read("k", b) == b"later", "an operation ran twice")


CASES = [
    Case("R23", a_refusal_outlives_a_delayed_first_attempt, retries.dedup_records_only_applied_operations),
    Case("R15, R24", a_fold_keeps_the_dedup_table, retries.fold_drops_dedup_table),
    Case("R24", an_overwrite_keeps_the_dedup_table, retries.write_drops_dedup_table),
    Case("R34", a_delete_keeps_the_dedup_table, retries.write_drops_dedup_table),
    Case("R24", a_transaction_keeps_the_dedup_table, retries.write_drops_dedup_table),
    Case("R23, M1b", an_overwrite_keeps_the_dedup_table, retries.dedup_lookup_always_misses),
    Case("R23", an_acknowledged_operation_is_not_run_again, retries.dedup_ignores_first_incomplete),
    Case("R18", a_retry_completes_its_own_proposal, retries.dedup_lookup_always_misses),
    Case("R25, R29", a_timestamped_write_takes_effect_once, retries.retried_write_gets_new_timestamp),
    Case("R17", a_failed_check_returns_only_a_chosen_value, retries.promises_always_prove_base_chosen),
    Case("R17", an_unparsable_etag_needs_evidence_too, retries.promises_always_prove_base_chosen),
    Case("R17", a_failed_condition_on_an_absent_key_changes_nothing, retries.promises_never_prove_base_chosen),
    Case("R14", a_read_never_joins_one_already_sent, retries.read_joins_read_in_progress),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
