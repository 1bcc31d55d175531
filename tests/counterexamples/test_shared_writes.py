"""Eventual writes that arrive together share their query and their entry, and keep their own guarantees (R99, R178)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, restart_all, trio, watch, write
from support.world import Call, World, name_of, received

from kvclient.wire import codes
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import eventual_writes as mutants


def together(world: World, at: int, *messages: m.Message) -> list[Call]:
    calls = [Call(0) for _ in messages]
    for call, message in zip(calls, messages, strict=True):
        world.hosts[at].node.admission.on_request(call, received(message))
    world.run()
    return calls


def ask(key: str = "k", w: int = 2, timeout_ms: int = 5000) -> m.Message:
    return m.GetQuorumTimestamp(0, name_of(key), timeout_ms, b"", w)


def puts(world: World, at: int, *values: bytes) -> list[m.Write]:
    """Return unsent quorum puts of one key, with ascending versions."""
    calls = together(world, at, *[ask()] * len(values))
    return [
        m.Write(0, name_of("k"), 2, 5000, b"\0" + value, 0, b"", call.reply.stamp)
        for call, value in zip(calls, values, strict=True)
    ]


def the_greatest_version_is_stored_whichever_arrives_last() -> None:
    world, a, b, _ = trio()
    low, middle, high = puts(world, a, b"low", b"middle", b"high")
    assert [call.kind for call in together(world, a, low, high, middle)] == [m.Applied] * 3
    restart_all(world)
    claim(world.read("k", b) == b"high", "an acknowledged write has lost to a smaller version")


test_holds, test_breaks_without_the_rule = both_ways(
    [Case("R99", the_greatest_version_is_stored_whichever_arrives_last, mutants.batch_sends_the_last_write_of_a_key)]
)


def test_the_puts_of_one_key_share_one_digest_and_one_entry_but_no_version() -> None:
    world, a, _, _ = trio()
    asked, sent = watch(world, m.ReadBatch), watch(world, m.Entry, m.Entries)
    writes = puts(world, a, *[bytes(10_000)] * 10)
    versions = [call.reply.version for call in together(world, a, *writes)]
    assert [len(message.items) for *_, message in asked] == [1]
    assert [type(message) for *_, message in sent] == [m.Entry] * 2
    assert versions == sorted({each.stamp[1:] for each in writes})


def test_a_write_is_superseded_by_a_greater_one_but_not_by_its_own_retry() -> None:
    world, a, _, _ = trio()
    low, high = puts(world, a, b"low", b"high")
    assert [call.reply.superseded for call in together(world, a, low, high, high)] == [True, False, False]


def test_a_smaller_version_waits_for_its_own_w() -> None:
    world, a, _, c = trio()
    low, high = puts(world, a, b"low", b"high")
    low.w = 3
    world.hold_disk(c)
    on_three, on_two = together(world, a, low, high)
    assert on_two.kind is m.Applied
    assert on_three.reply is None


def test_a_smaller_version_is_sent_after_all_if_the_greater_one_times_out() -> None:
    world, a, b, _ = trio()
    low, high = puts(world, a, b"low", b"high")
    high.timeout_ms = 100
    lost = catch(world, m.Entry)
    long_timeout, short_timeout = together(world, a, low, high)
    lost.stop()
    assert long_timeout.reply is None
    world.run(0.3)
    assert (long_timeout.outcome, short_timeout.outcome) == ("applied", "unknown")
    assert world.register(b, "k").durable.overlay.endswith(b"low")


def test_a_write_does_not_use_the_replies_to_an_earlier_query() -> None:
    world, a, b, _ = trio()
    world.cut(a, b)
    replies = catch(world, m.BatchReply, target=a)
    together(world, a, ask())
    world.set_clock(b, 60_000)
    earlier = write(world, b"earlier", b, w=2)
    (later,) = together(world, a, ask())
    replies.release()
    assert finished(world, later).reply.stamp[1:] > earlier.reply.version


def test_each_write_of_a_query_keeps_its_own_deadline() -> None:
    world, a, _, _ = trio()
    replies = catch(world, m.BatchReply)
    short, long = together(world, a, ask(timeout_ms=100), ask())
    world.run(0.3)
    assert (short.code, long.reply) == (codes.DEADLINE_EXCEEDED, None)
    replies.release()
    assert finished(world, long).kind is m.TimestampReply


@pytest.mark.parametrize(("count", "width"), [(m.BATCH_ITEMS_MAX + 1, 3), (100, 1000)])
def test_a_query_is_limited_in_size(count: int, width: int) -> None:
    world = World(3)
    asked = watch(world, m.ReadBatch)
    calls = together(world, 0, *[ask(str(number).zfill(width)) for number in range(count)])
    assert {call.kind for call in calls} == {m.TimestampReply}
    assert len(asked) == 2
