"""Retries: what is resent after a failure, with which id, and which error is finally raised (R21-R25)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import astuple
from support.scripted_cluster import with_w_1

import kvclient
from kvclient.net.connections import node_health
from kvclient.ops.requests import retry
from kvclient.wire.bitmaps import from_bitmap
from kvnode.server import messages as m

OLD = "0011223344556677/1/1700000000000/1700000005000"


def once(node: Any, kind: type[m.Message], reply: Any) -> None:
    """Override a node's next reply to a request of type `kind` with HOLD, DROP, an error code or a function."""
    before = node.rule

    def rule(message: m.Message) -> Any:
        if type(message) is not kind:
            return before and before(message)
        node.rule = before
        if callable(reply):
            return reply(message)
        return reply if reply in (node.HOLD, node.DROP) else node.failed(message, reply)

    node.rule = rule


def ids(requests: list[m.Mutate]) -> list[tuple[Any, ...]]:
    """Return the series, sequence, attempt, first incomplete sequence and times of each request."""
    return [astuple(request)[2:8] for request in requests]


@pytest.mark.parametrize("failure", ["drop", "quorum-unreachable", "not-connected"])
async def test_a_read_fails_over_to_another_node(cluster: Any, kv: kvclient.Kv, failure: str) -> None:
    await kv.put("k", 1)
    node = cluster.primary("k")
    once(node, m.Get, failure)
    assert (await kv.get("k")).value == 1
    assert len(cluster.requests(m.Get)) == 2
    assert len(node.kinds(m.Get)) == 1


@pytest.mark.parametrize("failure", ["drop", "outcome-unknown"])
async def test_a_strong_write_with_an_unknown_outcome_is_retried_with_the_same_id(
    cluster: Any, kv: kvclient.Kv, failure: str
) -> None:
    """R23: only the attempt number changes, and the write is applied once."""
    node = cluster.primary("n")

    def applied_but_lost(message: m.Mutate) -> Any:
        cluster.answer(message)
        return node.DROP if failure == "drop" else node.failed(message, "outcome-unknown", "unknown")

    once(node, m.Mutate, applied_but_lost)
    item = await kv.put("n", 1, consistency="strong")
    first, second = ids(sorted(cluster.requests(m.Mutate), key=lambda request: request.attempt))
    assert (first[2], second[2]) == (1, 2)
    assert first[:2] + first[3:] == second[:2] + second[3:]
    assert cluster.changes == 1
    assert item == await kv.get("n")


@with_w_1
async def test_a_lost_write_without_exactly_once_is_unknown_and_not_resent(cluster: Any, kv: kvclient.Kv) -> None:
    """R25: this is the price of saving the round trip for the timestamp."""
    node = cluster.primary("k")
    once(node, m.Write, node.DROP)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await kv.put("k", 1, exactly_once=False)
    assert unknown.value.operation_id == ""
    assert len(cluster.requests(m.Write)) == 1


@pytest.mark.parametrize(("call", "failure"), [("put", "drop"), ("delete", "drop"), ("put", "clock-skew")])
@with_w_1
async def test_a_lost_or_rejected_eventual_write_is_retried_with_its_timestamp(
    cluster: Any, kv: kvclient.Kv, call: str, failure: str
) -> None:
    """R25: the same version makes it the same write, so a node failure does not cause an unknown outcome."""
    once(cluster.primary("k"), m.Write, failure)
    await (kv.put("k", 1) if call == "put" else kv.delete("k"))
    one, other = cluster.requests(m.Write)
    assert one.stamp == other.stamp != b""
    assert len(cluster.requests(m.GetTimestamp)) == 1


@pytest.mark.parametrize("failure", ["drop", "quorum-unreachable", "not-connected"])
@with_w_1
async def test_a_write_that_gets_no_timestamp_starts_over_on_another_node(
    cluster: Any, kv: kvclient.Kv, failure: str
) -> None:
    """R25: a timestamp request has no effect, so another node may assign a different timestamp."""
    node = cluster.primary("k")
    once(node, m.GetTimestamp, failure)
    assert (await kv.put("k", 1)).value == 1
    assert [len(node.kinds(m.GetTimestamp)), len(cluster.requests(m.GetTimestamp)), len(cluster.requests(m.Write))] == [
        1,
        2,
        1,
    ]


@with_w_1
async def test_a_write_cancelled_before_its_timestamp_arrives_is_not_sent(cluster: Any, kv: kvclient.Kv) -> None:
    """R25."""
    node = cluster.primary("k")
    node.rule = lambda message: node.HOLD
    task = asyncio.ensure_future(kv.put("k", 1))
    await node.received(1)
    task.cancel()
    await asyncio.wait((task,))
    node.release()
    assert await kv.get("k") is None
    assert not cluster.requests(m.Write)


async def test_w_any_is_sent_without_a_timestamp_if_no_replica_is_reachable(make_cluster: Any) -> None:
    """R25, R28: only replicas assign timestamps, and a hint must be possible without them."""
    cluster = make_cluster(nodes=4)
    await cluster.start()
    try:
        kv = await cluster.connect()
        await kv.put("k", 1, w="any")
        assert len(cluster.requests(m.GetTimestamp)) == 1
        owners = cluster.preference[cluster.partition("default", "k")][:3]
        (outsider,) = set(range(4)) - set(owners)
        for owner in owners:
            await cluster.nodes[owner].stop()
        await kv.put("k", 2, w="any")
        assert [request.stamp for request in cluster.nodes[outsider].kinds(m.Write)] == [b""]
    finally:
        await cluster.close()


async def test_rejection_by_every_replica_is_raised_before_the_deadline(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    for call in (
        kv.put("k", 1, consistency="strong", timeout=60),
        kv.put("k", 1, w=1, timeout=60),
        kv.get("k", consistency="strong", timeout=60),
    ):
        async with asyncio.timeout(10):
            with pytest.raises(kvclient.QuorumUnreachable) as refused:
                await call
        assert refused.value.outcome == "not applied"
    assert len(cluster.requests(m.Mutate)) == 6
    assert {request.attempt for request in cluster.requests(m.Mutate)} == {1, 2, 3, 4, 5, 6}


async def test_a_no_quorum_error_says_not_applied_only_for_a_definitely_rejected_write(
    cluster: Any, kv: kvclient.Kv
) -> None:
    text = "no quorum; the write was not applied"
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable", text=text))
    for options in ({"consistency": "strong"}, {"w": 1}):
        with pytest.raises(kvclient.QuorumUnreachable, match=f"^{text}$"):
            await kv.put("k", 1, **options)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await kv.put("k", 1, operation_id=OLD)
    assert "not applied" not in str(unknown.value)
    assert unknown.value.reason == "the write may or may not be applied (no quorum to check on an earlier attempt)"


REFUSALS = [("quorum-unreachable", 0), ("invalid-request", 0), ("invalid-request", 1)]


@pytest.mark.slow
@pytest.mark.parametrize(("code", "settled"), REFUSALS)
async def test_a_rejection_after_an_unknown_attempt_is_not_reported_as_not_applied(
    cluster: Any, kv: kvclient.Kv, code: str, settled: int
) -> None:
    """R21: an outcome is definite only if it covers every attempt, and one node's limits do not bind another."""
    node = cluster.primary("k")
    cluster.everywhere(lambda message: node.failed(message, code, settled=settled))
    once(node, m.Mutate, node.DROP)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await kv.put("k", 1, consistency="strong", timeout=0.5)
    cluster.everywhere(None)
    settled = await kv.put("k", 1, operation_id=unknown.value.operation_id)
    assert settled == await kv.get("k")


async def test_a_final_rejection_covers_every_attempt(cluster: Any, kv: kvclient.Kv) -> None:
    node = cluster.primary("k")
    cluster.everywhere(lambda message: node.failed(message, "deadline-exceeded", settled=1))
    once(node, m.Mutate, lambda message: node.failed(message, "outcome-unknown", "unknown"))
    with pytest.raises(kvclient.DeadlineExceeded) as late:
        await kv.put("k", 1, consistency="strong")
    assert late.value.outcome == "not applied"
    assert len(cluster.requests(m.Mutate)) == 2


async def test_a_final_unknown_outcome_is_not_retried(cluster: Any, kv: kvclient.Kv) -> None:
    """R24: the nodes no longer have a record of the operation."""
    node = cluster.primary("k")
    cluster.everywhere(lambda message: node.failed(message, "outcome-unknown", "unknown", settled=1))
    for options in ({"consistency": "strong"}, {"operation_id": kv.new_operation_id()}, {"operation_id": OLD}):
        before = len(cluster.requests(m.Mutate))
        with pytest.raises(kvclient.OutcomeUnknown, match="the nodes no longer know") as unknown:
            await kv.put("k", 1, timeout=60, **options)
        assert not unknown.value.retryable
        assert "retry" not in str(unknown.value)
        assert len(cluster.requests(m.Mutate)) == before + 1


async def test_a_timeout_is_outcome_unknown_for_a_write_and_deadline_exceeded_for_a_read(
    cluster: Any, kv: kvclient.Kv
) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await kv.put("k", 1, timeout=0.05)
    assert unknown.value.operation_id
    with pytest.raises(kvclient.OutcomeUnknown):
        await kv.put("k", 1, w=1, timeout=0.05, exactly_once=False)
    with pytest.raises(kvclient.DeadlineExceeded):  # it was waiting for its timestamp, so it was never sent
        await kv.put("k", 1, w=1, timeout=0.05)
    with pytest.raises(kvclient.DeadlineExceeded):
        await kv.get("k", timeout=0.05)


async def test_an_invalid_request_is_not_retried(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "invalid-request", text="no such thing"))
    for call in (kv.get("k"), kv.put("k", 1), kv.put("k", 1, create=True)):
        with pytest.raises(kvclient.InvalidRequest, match="no such thing"):
            await call
    assert len(cluster.requests()) == 3


@pytest.mark.parametrize(("jump_ms", "code"), [(60_000, "deadline-exceeded"), (-7_200_000, "clock-skew")])
async def test_the_client_resynchronizes_after_a_clock_jump_on_a_node(
    cluster: Any, kv: kvclient.Kv, jump_ms: int, code: str
) -> None:
    """R24: requests use server time, so a clock jump must not make all later writes too late or too early."""

    def refuse(node: Any) -> Any:
        def rule(message: list[Any]) -> Any:
            is_in_time = (
                type(message) is not m.Mutate
                or message.issued_at_ms - 3_600_000 < cluster.now_ms() < message.deadline_ms
            )
            return None if is_in_time else node.failed(message, code)

        return rule

    for node in cluster.nodes:
        node.rule = refuse(node)
    await kv.put("k", 0, consistency="strong")
    cluster.clock_ahead_ms += jump_ms
    with pytest.raises(kvclient.KvError) as refused:
        await kv.put("k", 1, consistency="strong")
    assert refused.value.outcome == "not applied"
    await kv.put("other", 2, consistency="strong")


async def test_overloaded_is_retried_on_the_same_node_a_limited_number_of_times(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry, "OVERLOAD_PAUSE_S_MAX", 0.01)
    node = cluster.primary("k")
    cluster.everywhere(lambda message: node.failed(message, "overloaded"))
    with pytest.raises(kvclient.Overloaded):
        await kv.put("k", 1, consistency="strong")
    assert len(node.requests) == retry.OVERLOADS_MAX + 1
    assert len(cluster.requests()) == retry.OVERLOADS_MAX + 1


@pytest.mark.patches
async def test_overloaded_is_not_retried_while_most_requests_are_rejected(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Retries would add to a sustained overload, so only a burst is retried."""
    monkeypatch.setattr(node_health, "BURST", 3)
    monkeypatch.setattr(retry, "OVERLOAD_PAUSE_S_MAX", 0.01)
    node = cluster.primary("k")
    cluster.everywhere(lambda message: node.failed(message, "overloaded"))
    counts = []
    for _ in range(4):
        before = len(node.requests)
        with pytest.raises(kvclient.Overloaded):
            await kv.put("k", 1, consistency="strong")
        counts.append(len(node.requests) - before)
    assert counts[0] > 1
    assert counts[-1] == 1


async def test_a_batch_starts_a_rejected_write_again_as_a_new_operation(cluster: Any, kv: kvclient.Kv) -> None:
    """With its first deadline, the write would time out behind the batch's later ones."""
    node = cluster.primary("k")
    keys = [key for key in map(str, range(30)) if cluster.primary(key) is node]
    once(node, m.Mutate, "overloaded")
    await kv.put_many(dict.fromkeys(keys, 1), consistency="strong", raise_errors=True)
    assert len({request.sequence for request in node.kinds(m.Mutate)}) == len(keys) + 1
    assert cluster.changes == len(keys)


async def test_only_a_transaction_counts_an_attempt_that_was_rejected_for_overload(
    cluster: Any, kv: kvclient.Kv
) -> None:
    """R23"""
    node = cluster.primary("k")
    once(node, m.Mutate, "overloaded")
    await kv.put("k", 1, consistency="strong")
    once(node, m.Mutate, "invalid-request")
    once(node, m.Mutate, "overloaded")
    with pytest.raises(kvclient.InvalidRequest):
        await kv.transact(dict.fromkeys(("k", "other"), kvclient.Put(2)))
    assert [request.attempt for request in node.kinds(m.Mutate)] == [1, 1, 1, 2]


# -- the first incomplete sequence (R23)


async def test_first_incomplete_stays_at_the_oldest_operation_in_flight(cluster: Any, kv: kvclient.Kv) -> None:
    node = cluster.primary("k")
    once(node, m.Mutate, node.HOLD)
    held = asyncio.ensure_future(kv.put("k", 1, consistency="strong"))
    await node.received(1)
    await kv.put("k", 2, consistency="strong")
    await kv.put("k", 3, consistency="strong")
    node.release()
    await held
    await kv.put("k", 4, consistency="strong")
    sequences = [(request.sequence, request.first_incomplete) for request in node.kinds(m.Mutate)]
    assert sequences == [(1, 1), (2, 1), (3, 1), (4, 4)]


async def test_first_incomplete_never_passes_an_unknown_outcome(cluster: Any, kv: kvclient.Kv) -> None:
    """The series is retired, so the operation stays incomplete without filling a busy key's deduplication table."""
    node = cluster.primary("k")
    once(node, m.Mutate, node.HOLD)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await kv.put("k", 1, consistency="strong", timeout=0.05)
    await kv.put("k", 2, consistency="strong")
    lost, later = ids(node.kinds(m.Mutate))
    assert lost[0] != later[0]
    assert unknown.value.operation_id == f"{lost[0].hex()}/{lost[1]}/{lost[4]}/{lost[5]}"
    await kv.put("k", 1, operation_id=unknown.value.operation_id)
    asked = ids(node.kinds(m.Mutate))[-1]
    assert (asked[:2], asked[2], asked[3], asked[4:]) == (lost[:2], 2, 0, lost[4:])


async def test_a_definite_rejection_advances_first_incomplete(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    with pytest.raises(kvclient.QuorumUnreachable):
        await kv.put("k", 1, consistency="strong")
    cluster.everywhere(None)
    with pytest.raises(kvclient.EtagMismatch):
        await kv.put("k", 1, etag="AAAA")
    await kv.put("k", 1, consistency="strong")
    last = cluster.primary("k").kinds(m.Mutate)[-1]
    assert (last.sequence, last.first_incomplete) == (3, 3)
    assert not kv._context.series._open


async def test_any_client_can_query_the_outcome_of_an_operation_id(cluster: Any, kv: kvclient.Kv) -> None:
    operation = kv.new_operation_id(timeout=60)
    first = await kv.put("k", 1, operation_id=operation)
    other = await cluster.connect()
    again = await other.put("k", 1, operation_id=str(operation))
    assert first == again
    assert first.created_at == again.created_at
    assert cluster.changes == 1
    assert all(request.first_incomplete == 0 for request in cluster.requests(m.Mutate))


@pytest.mark.parametrize(("code", "settled"), REFUSALS)
async def test_rejecting_a_possibly_used_id_raises_outcome_unknown(
    cluster: Any, kv: kvclient.Kv, code: str, settled: int
) -> None:
    """R21."""
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, code, settled=settled))
    async with asyncio.timeout(10):
        with pytest.raises(kvclient.OutcomeUnknown) as unknown:
            await kv.put("k", 1, operation_id=OLD, timeout=60)
    assert (unknown.value.__cause__.code, unknown.value.operation_id) == (code, OLD)
    attempts = sorted(request.attempt for request in cluster.requests(m.Mutate))
    assert attempts == ([2] if code == "invalid-request" else [2, 3, 4, 5, 6, 7])


# -- ids that this client issued and has not sent (R17, R23)


async def test_rejections_of_a_fresh_id_stay_definite_across_calls(cluster: Any, kv: kvclient.Kv) -> None:
    """R23: the attempt count continues across calls, so only one attempt has the number 1."""
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    operation = kv.new_operation_id().with_sequence(7)
    for _ in range(2):
        with pytest.raises(kvclient.QuorumUnreachable) as refused:
            await kv.put("k", 1, operation_id=operation, timeout=60)
        assert refused.value.outcome == "not applied"
    attempts = sorted(request.attempt for request in cluster.requests(m.Mutate))
    assert attempts == list(range(1, 13))
    cluster.everywhere(None)
    await kv.put("k", 1, operation_id=operation)
    assert cluster.changes == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("end", ["unknown", "cancelled", "applied", "conflict"])
async def test_an_id_sent_without_a_definite_rejection_is_no_longer_fresh(
    cluster: Any, kv: kvclient.Kv, end: str
) -> None:
    """R17: a second call never claims to be the first attempt."""
    operation = kv.new_operation_id()
    node = cluster.primary("k")
    if end in ("unknown", "cancelled"):
        once(node, m.Mutate, node.HOLD)
    if end == "conflict":
        await kv.put("k", 0, w=1)
    call = asyncio.ensure_future(
        kv.put("k", 1, create=end == "conflict", operation_id=operation, timeout=0.05 if end == "unknown" else 5)
    )
    await node.received(1, m.Mutate)
    if end == "cancelled":
        call.cancel()
    await asyncio.wait((call,))
    assert [request.attempt for request in node.kinds(m.Mutate)] == [1]
    cluster.everywhere(lambda message: node.failed(message, "quorum-unreachable"))
    with pytest.raises(kvclient.OutcomeUnknown):
        await kv.put("k", 1, operation_id=operation)
    assert node.kinds(m.Mutate)[1].attempt == 2


async def test_an_id_given_as_a_string_counts_as_possibly_used(cluster: Any, kv: kvclient.Kv) -> None:
    operation = kv.new_operation_id()
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    for given in (str(operation), operation, operation._replace(deadline_ms=operation.deadline_ms + 1)):
        with pytest.raises(kvclient.OutcomeUnknown):
            await kv.put("k", 1, operation_id=given)
    assert min(request.attempt for request in cluster.requests(m.Mutate)) == 2


async def test_a_second_call_with_a_fresh_id_waits_for_the_first(cluster: Any, kv: kvclient.Kv) -> None:
    """R23: a concurrent second attempt would invalidate a rejection of the first."""
    operation = kv.new_operation_id()
    node = cluster.primary("k")
    once(node, m.Mutate, node.HOLD)
    first = asyncio.ensure_future(kv.put("k", 1, operation_id=operation))
    await node.received(1, m.Mutate)
    with pytest.raises(kvclient.OutcomeUnknown, match="still in progress"):
        await kv.put("k", 1, operation_id=operation, timeout=0.01)
    second = asyncio.ensure_future(kv.put("k", 1, operation_id=str(operation)))
    await asyncio.wait((second,), timeout=0.01)
    assert len(cluster.requests(m.Mutate)) == 1
    node.release()
    assert await first == await second
    assert [request.attempt for request in cluster.requests(m.Mutate)] == [1, 2]


# -- cancellation


@pytest.mark.parametrize("options", [{"consistency": "strong"}, {"consistency": "eventual"}, {"exactly_once": True}])
async def test_a_cancelled_write_leaves_the_connection_usable(
    cluster: Any, kv: kvclient.Kv, options: dict[str, Any]
) -> None:
    node = cluster.primary("k")
    node.rule = lambda message: node.HOLD
    task = asyncio.ensure_future(kv.put("k", 1, **options))
    await node.received(1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    node.release()
    await kv.put("k", 2, **options)
    assert (await kv.get("k")).value == 2
    assert len(node.hellos) == 1


async def test_a_write_cancelled_after_sending_stays_incomplete(cluster: Any, kv: kvclient.Kv) -> None:
    node = cluster.primary("k")
    node.rule = lambda message: node.HOLD
    tasks = [asyncio.ensure_future(kv.put("k", number, consistency="strong")) for number in range(2)]
    await node.received(2)
    tasks[0].cancel()
    await asyncio.wait(tasks[:1])
    node.rule = None
    await kv.put("k", 2, consistency="strong")
    once(node, m.Mutate, node.DROP)
    for peer in list(node.peers):
        peer.transport.abort()
    await tasks[1]
    cancelled, other, later = ids(node.kinds(m.Mutate))[:3]
    retried = ids(cluster.requests(m.Mutate))
    assert later[0] != cancelled[0] == other[0]
    assert {request[3] for request in retried if request[0] == cancelled[0]} == {cancelled[1]}


async def test_a_write_cancelled_before_sending_does_not_retire_the_series(cluster: Any, kv: kvclient.Kv) -> None:
    await cluster.stop(kv)
    series = kv._context.series
    task = asyncio.ensure_future(kv.put("k", 1, consistency="strong"))
    await asyncio.wait((task,), timeout=0.01)
    task.cancel()
    await asyncio.wait((task,))
    assert kv._context.series is series
    assert not series._open


async def test_a_reply_after_the_deadline_is_dropped(cluster: Any, kv: kvclient.Kv) -> None:
    node = cluster.primary("k")
    node.rule = lambda message: node.HOLD
    with pytest.raises(kvclient.DeadlineExceeded):
        await kv.get("k", timeout=0.05)
    node.release()
    cluster.world.mutate("k", m.PUT, b"\x011")
    cluster.world.run()
    assert (await kv.get("k")).value == 1


@pytest.mark.parametrize("kind", [m.Get, m.Mutate, m.Scan])
async def test_a_request_is_not_sent_to_a_third_node_after_two_connections_broke(
    cluster: Any, kv: kvclient.Kv, kind: type[m.Message]
) -> None:
    """The request may be what crashes the nodes."""
    drop = cluster.nodes[0].DROP
    for node in cluster.nodes:
        node.rule = lambda message: drop if type(message) is kind else None
    calls = {
        m.Get: lambda: kv.get("k"),
        m.Mutate: lambda: kv.put("k", 1, consistency="strong"),
        m.Scan: lambda: anext(kv.scan(complete=False)),
    }
    with pytest.raises(kvclient.OutcomeUnknown if kind == m.Mutate else kvclient.InternalError, match="broke while"):
        await calls[kind]()
    if kind == m.Scan:
        asked = [number for scan in cluster.requests(kind) for number in from_bitmap(scan.bitmap) or scan.partitions]
        assert max(map(asked.count, asked)) == 2
    else:
        assert len(cluster.requests(kind)) == 2


async def test_a_goodbye_does_not_count_as_a_broken_connection(cluster: Any, kv: kvclient.Kv) -> None:
    goodbyes = [m.Goodbye("shutdown", "a rolling restart")] * 2
    cluster.everywhere(lambda message: goodbyes.pop() if type(message) is m.Get and goodbyes else None)
    assert await kv.get("k") is None
    assert len(cluster.requests(m.Get)) == 3


async def test_a_rejection_stays_definite_if_no_time_is_left_for_a_retry(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry, "OVERLOAD_PAUSE_S", 60.0)
    monkeypatch.setattr(retry, "OVERLOAD_PAUSE_S_MAX", 60.0)
    node = cluster.primary("k")
    cluster.everywhere(lambda message: node.failed(message, "overloaded"))
    for options in ({"consistency": "strong"}, {"consistency": "eventual"}):
        with pytest.raises(kvclient.Overloaded):
            await kv.put("k", 1, timeout=1, **options)
