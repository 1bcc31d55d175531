"""Hedged requests and routing around a sick node (R104, R105)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from support.scripted_cluster import with_w_1

import kvclient
from kvclient.net.connections import connection, hedging
from kvclient.wire.write_flags import is_convertible, stamp_is_replaceable
from kvnode.core.model.version import version_successor
from kvnode.server import messages as m


@pytest.fixture
async def hedger(cluster: Any) -> kvclient.Kv:
    """A client that hedges after the shortest delay."""
    kv: kvclient.Kv = await cluster.connect(hedges=True)
    for link in kv._pool.links.values():
        for _ in range(hedging.SAMPLES_MIN):
            link.health.read_latency.note(0.0)
            link.health.write_latency.note(0.0)
    kv._pool.router.tick()
    return kv


def hold(node: Any, *kinds: type[m.Message]) -> None:
    node.rule = lambda message: node.HOLD if type(message) in kinds else None


def others(cluster: Any, key: str = "k") -> list[Any]:
    return [node for node in cluster.nodes if node is not cluster.primary(key)]


async def everywhere_held(cluster: Any, call: Any) -> asyncio.Future[Any]:
    """Start a strong write, and wait until each node holds an attempt of it."""
    for node in cluster.nodes:
        hold(node, m.Mutate)
    task = asyncio.ensure_future(call)
    for node in cluster.nodes:
        await node.received(1, m.Mutate)
    return task


def release_first(cluster: Any) -> None:
    """Answer the first attempt, but hold any further hedge that goes to the same node."""
    first = next(node for node in cluster.nodes if node.kinds(m.Mutate)[0].attempt == 1)
    first.release()
    hold(first, m.Mutate)


async def report(kv: kvclient.Kv, node: Any, cause: str) -> None:
    for peer in node.peers:
        peer.send(m.HealthUpdate(cause))
    while kv._pool.links[node.name].health.degraded != cause:
        await kv._pool.wait_for_change(5)


async def test_an_overdue_strong_write_is_repeated_under_its_id_and_applied_once(
    cluster: Any, hedger: kvclient.Kv
) -> None:
    hold(cluster.primary("k"), m.Mutate, m.Get)
    assert (await hedger.add("k", 1)).value == 1
    assert len({(request.series, request.sequence) for request in cluster.requests(m.Mutate)}) == 1
    assert (await hedger.get("k", consistency="strong")).value == 1
    cluster.primary("k").release()
    assert (await hedger.get("k", consistency="strong")).value == 1


@pytest.mark.parametrize("overdue", [m.GetTimestamp, m.Write])
@with_w_1
async def test_a_hedged_eventual_write_has_one_version_and_is_read_back(
    cluster: Any, hedger: kvclient.Kv, overdue: type[m.Message]
) -> None:
    primary = cluster.primary("k")
    hold(primary, overdue)
    item = await hedger.put("k", 1)
    assert hedger._pool.router.pick(b"default\0k").name != primary.name
    primary.release()
    await hedger.status()
    assert len({request.stamp for request in cluster.requests(m.Write)}) == 1
    assert await hedger.get("k") == item


@with_w_1
async def test_a_hedged_read_does_not_miss_the_clients_own_write(cluster: Any, hedger: kvclient.Kv) -> None:
    item = await hedger.put("k", 1)
    writer = next(node for node in cluster.nodes if node.name == hedger._pool.router.pick(b"default\0k").name)
    cluster.everywhere(lambda message: m.ItemReply(message.number, b"", {}) if type(message) is m.Get else None)
    hold(writer, m.Get)
    read = asyncio.ensure_future(hedger.get("k"))
    while len(cluster.requests(m.Get)) < 2:
        await asyncio.sleep(0.001)
    await hedger.status()
    writer.release()
    assert await read == item


@pytest.mark.parametrize("kind", [m.Get, m.Mutate])
async def test_a_call_does_not_fail_because_its_hedge_does(
    cluster: Any, hedger: kvclient.Kv, kind: type[m.Message]
) -> None:
    def reject(message: Any) -> Any:
        if type(message) is not kind:
            return None
        for node in others(cluster):
            hedger._pool.links[node.name].in_flight_max = 0  # the retry fails at once
        return cluster.nodes[0].failed(message, "overloaded")

    cluster.everywhere(reject)
    hold(cluster.primary("k"), kind)
    call = asyncio.ensure_future(hedger.get("k") if kind is m.Get else hedger.put("k", 1, consistency="strong"))
    await asyncio.wait((call,), timeout=0.3)
    cluster.primary("k").release()
    item = await call
    assert item is None if kind is m.Get else item.value == 1


@with_w_1
async def test_an_eventual_write_that_failed_over_is_read_from_the_node_that_has_it(
    cluster: Any, kv: kvclient.Kv
) -> None:
    primary = cluster.primary("k")
    primary.rule = lambda message: primary.failed(message, "quorum-unreachable") if type(message) is m.Write else None
    assert await kv.put("k", 1) == await kv.get("k")
    assert not primary.kinds(m.Get)


@with_w_1
async def test_a_write_that_cannot_be_repeated_is_not_hedged(make_cluster: Any) -> None:
    cluster = make_cluster(merging=("counter",))
    await cluster.start()
    try:
        kv = await cluster.connect(hedges=True)
        for node in cluster.nodes:
            hold(node, m.Write, m.Merge)
        calls = asyncio.gather(kv.put("k", 1, exactly_once=False), kv.store("counter").add("k", 1))
        while len(cluster.requests(m.Write, m.Merge)) < 2:
            await asyncio.sleep(0.001)
        for link in kv._pool.links.values():
            for _ in range(200):
                link.hedges.check()
        await kv.status()
        assert len(cluster.requests(m.Write, m.Merge)) == 2
        for node in cluster.nodes:
            node.release()
        await calls
    finally:
        await cluster.close()


async def test_an_earlier_attempt_that_was_applied_ends_the_call(cluster: Any, hedger: kvclient.Kv) -> None:
    task = await everywhere_held(cluster, hedger.put("k", 1, consistency="strong"))
    release_first(cluster)
    assert (await task).value == 1


@pytest.mark.parametrize("call", ["conflict", "delete"])
async def test_an_earlier_attempt_that_changed_nothing_does_not_end_the_call(
    cluster: Any, hedger: kvclient.Kv, call: str
) -> None:
    """R23: the nodes have not recorded it, so a later attempt could take effect after the call has returned."""
    work = hedger.delete("k", consistency="strong") if call == "delete" else hedger.put("k", 1, etag="AAAA")
    task = await everywhere_held(cluster, work)
    release_first(cluster)
    await hedger.status()
    await asyncio.wait((task,), timeout=0.02)
    assert not task.done()
    for node in cluster.nodes:
        node.release()
    (outcome,) = await asyncio.gather(task, return_exceptions=True)
    assert outcome is None if call == "delete" else isinstance(outcome, kvclient.EtagMismatch)


async def test_rejected_hedges_leave_the_outcome_unknown_while_an_attempt_is_overdue(
    cluster: Any, hedger: kvclient.Kv
) -> None:
    """R21. The error must not quote the rejection either."""
    hold(cluster.primary("k"), m.Mutate)
    for node in others(cluster):
        node.rule = lambda message, node=node: node.failed(message, "clock-skew", text="the write was not applied")
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await hedger.put("k", 1, consistency="strong", timeout=0.3)
    assert "not applied" not in str(unknown.value)


@pytest.mark.parametrize("code", ["overloaded", "quorum-unreachable", "deadline-exceeded", "not-connected"])
async def test_an_unknown_outcome_never_quotes_the_rejection_of_one_attempt(
    cluster: Any, kv: kvclient.Kv, code: str
) -> None:
    def rule(message: Any) -> Any:
        if type(message) is not m.Mutate:
            return None
        if message.attempt == 1:
            return cluster.nodes[0].failed(message, "outcome-unknown", "unknown")
        return cluster.nodes[0].failed(message, code, text="the write was not applied")

    cluster.everywhere(rule)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await kv.put("k", 1, consistency="strong", timeout=0.15)
    assert "not applied" not in str(unknown.value)


async def test_a_node_that_hedges_keep_overtaking_is_avoided(cluster: Any, hedger: kvclient.Kv) -> None:
    primary = cluster.primary("k")
    hold(primary, m.Get)
    async with asyncio.timeout(20):
        while not hedger._pool.links[primary.name].is_avoided:
            assert await hedger.get("k") is None
    assert hedger._pool.router.pick(b"default\0k").name != primary.name


@pytest.mark.slow
async def test_requests_leave_a_degraded_node_without_any_budget_and_return_when_it_recovers(
    cluster: Any, kv: kvclient.Kv
) -> None:
    primary = cluster.primary("k")
    hold(primary, m.Mutate)
    transaction = asyncio.ensure_future(kv.transact({"k": kvclient.Put(1), "l": kvclient.Put(2)}, timeout=30))
    await primary.received(1, m.Mutate)
    await report(kv, primary, "slow-disk")
    assert (await transaction)["l"].value == 2
    await kv.get("k")
    assert not primary.kinds(m.Get)
    await report(kv, primary, "")
    await kv.get("k")
    assert primary.kinds(m.Get)


async def test_a_degraded_node_is_used_if_it_is_the_only_one(cluster: Any, kv: kvclient.Kv) -> None:
    await report(kv, cluster.primary("k"), "no-quorum")
    for node in others(cluster):
        await node.stop()
    assert await kv.put("k", 1) == await kv.get("k")


async def test_small_requests_do_not_wait_behind_a_large_value_which_is_sent_once(
    cluster: Any, hedger: kvclient.Kv
) -> None:
    primary, value = cluster.primary("k"), bytes(connection.BULK_BYTES + 1)
    (main,) = primary.peers
    hold(primary, m.Mutate)
    large = asyncio.ensure_future(hedger.put("k", value, consistency="strong"))
    await primary.received(1, m.Mutate)
    assert primary.held[0][0] is not main
    link = hedger._pool.links[primary.name]
    for _ in range(200):
        link.lane.hedges.check()
        link.lane.tick()
    await hedger.status()
    (sent,) = cluster.requests(m.Mutate)
    assert sent.deadline_ms - sent.issued_at_ms > 1000 * cluster.limits["timeout_s"]
    primary.release()
    assert (await large).value == value == (await hedger.get("k", consistency="strong")).value
    hold(primary, m.Get)
    read = asyncio.ensure_future(hedger.get("k"))
    await primary.received(2, m.Get)
    assert primary.held[0][0] is not main
    primary.release()
    assert (await read).value == value
    for _ in range(200):
        link.lane.tick()
    assert not link.lane.is_open
    assert link.is_open


def overtake(node: Any) -> None:
    """Make `node` refuse every write that allows it."""

    def rule(message: m.Message) -> m.Message | None:
        if isinstance(message, m.Write) and stamp_is_replaceable(message.stamp):
            return m.TimestampReply(message.number, b"\0" + version_successor(message.stamp[1:]))
        return None

    node.rule = rule


def contest(node: Any, strong_reply: Any = lambda message: None) -> None:
    """Make `node` refuse every convertible write, and answer strong writes with `strong_reply`."""

    def rule(message: m.Message) -> m.Message | None:
        if isinstance(message, m.Write) and is_convertible(message.number):
            return m.TimestampReply(message.number, b"")
        return strong_reply(message) if isinstance(message, m.Mutate) else None

    node.rule = rule


@with_w_1
async def test_a_write_takes_only_one_offered_version(cluster: Any, kv: kvclient.Kv) -> None:
    overtake(cluster.primary("k"))
    await kv.put("k", 1)
    assert len({write.stamp[1:] for write in cluster.primary("k").kinds(m.Write)}) == 2


@pytest.mark.parametrize("refuse", [overtake, contest])
@pytest.mark.parametrize("fault", ["HOLD", "DROP"])
@with_w_1
async def test_a_write_keeps_its_version_if_another_attempt_may_be_stored(
    cluster: Any, hedger: kvclient.Kv, fault: str, refuse: Any
) -> None:
    primary = cluster.primary("k")
    primary.rule = lambda message: getattr(primary, fault) if type(message) is m.Write else None
    for node in others(cluster):
        refuse(node)
    await hedger.put("k", "in doubt")
    assert len({write.stamp[1:] for write in cluster.requests(m.Write)}) == 1
    assert not [each for each in cluster.requests(m.Mutate) if b"in doubt" in each.content]


@pytest.mark.parametrize("exactly_once", [True, False])
@pytest.mark.parametrize("error", [kvclient.Overloaded, kvclient.QuorumUnreachable, kvclient.DeadlineExceeded])
@with_w_1
async def test_a_converted_write_that_is_not_applied_becomes_eventual_again(
    cluster: Any, kv: kvclient.Kv, error: type[kvclient.KvError], exactly_once: bool
) -> None:
    contest(cluster.primary("k"), lambda message: m.Failed(message.number, error.code, "not applied", 1, "no"))
    await kv.put("k", 1, exactly_once=exactly_once)
    assert [is_convertible(write.number) for write in cluster.requests(m.Write)] == [True, False]
    assert (await kv.get("k")).value == 1


@with_w_1
async def test_a_converted_write_in_doubt_is_not_sent_again_and_has_no_id(cluster: Any, kv: kvclient.Kv) -> None:
    contest(cluster.primary("k"), lambda message: m.Failed(message.number, "outcome-unknown", "unknown", 1, "lost"))
    with pytest.raises(kvclient.OutcomeUnknown, match="strongly with this client") as raised:
        await kv.put("k", 1)
    assert raised.value.operation_id == ""
    assert len(cluster.requests(m.Write)) == 1


@pytest.mark.parametrize(("timeout_s", "strong_ms"), [(0.4, 400), (0.8, 500), (10, 5000)])
@with_w_1
async def test_a_converted_write_leaves_time_for_an_eventual_one(
    cluster: Any, kv: kvclient.Kv, timeout_s: float, strong_ms: int
) -> None:
    contest(cluster.primary("k"))
    await kv.put("k", 1, timeout=timeout_s)
    (strong,) = cluster.requests(m.Mutate)
    assert strong_ms / 2 < strong.deadline_ms - strong.issued_at_ms <= strong_ms


async def test_a_write_to_any_node_is_not_convertible(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 1, w="any")
    requests = [*cluster.requests(m.GetTimestamp), *cluster.requests(m.Write)]
    assert [is_convertible(request.number) for request in requests] == [False, False]
