"""`update`: concurrent calls for one key share a write, and behave as if they had run serially."""

from __future__ import annotations

import asyncio
import contextvars
import math
from typing import Any

import pytest

import kvclient
from kvclient import runtime
from kvclient.ops.updates import exactly_once, update_queue
from kvnode.server import messages as m


@pytest.fixture(autouse=True)
def generous_time_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the time budget of a batch, so that batching does not depend on how fast the functions run."""
    monkeypatch.setattr(update_queue, "APPLYING_S", 60)


def plus_one(value: int) -> int:
    return value + 1


def fail(value: Any) -> Any:
    raise LookupError(value)


async def started(*calls: Any) -> list[asyncio.Task[Any]]:
    """Start the calls as tasks, and let them join the queue."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    await asyncio.sleep(0)
    return tasks


@pytest.mark.slow
async def test_concurrent_updates_of_a_key_share_a_write(cluster: Any, kv: kvclient.Kv) -> None:
    counter = kv.store("default", ttl=60)
    items = await asyncio.gather(*(store.update("n", plus_one, default=0) for store in [kv, counter] * 500))
    assert [item.value for item in items] == list(range(1, 1001))
    assert len(cluster.requests(m.Mutate)) < 100
    assert [item.version for item in items] == sorted({item.version for item in items})
    assert items[0].expires_at is None
    assert items[-1].expires_at is not None
    assert await kv.get("n") == items[-1]


async def test_only_the_last_update_of_a_batch_has_the_current_etag(cluster: Any, kv: kvclient.Kv) -> None:
    """R7: otherwise an earlier caller could overwrite the later updates."""
    first, second, last = await asyncio.gather(*(kv.update("n", plus_one, default=0) for _ in range(3)))
    assert len(cluster.requests(m.Mutate)) == 1
    for early in (first, second):
        with pytest.raises(kvclient.EtagMismatch) as lost:
            await kv.put("n", 100, etag=early.etag)
        assert lost.value.current == last
    assert (await kv.put("n", 100, etag=last.etag)).value == 100


async def test_a_function_that_raises_fails_only_its_own_call(kv: kvclient.Kv) -> None:
    calls = [kv.update("n", function, default=0) for function in (plus_one, fail, lambda value: {1}, plus_one)]
    one, raised, unstorable, two = await asyncio.gather(*calls, return_exceptions=True)
    assert (one.value, two.value) == (1, 2)
    assert isinstance(raised, LookupError)
    assert raised.args == (1,)
    assert isinstance(unstorable, kvclient.InvalidRequest)


@pytest.mark.parametrize("error", [StopIteration, SystemExit, asyncio.CancelledError])
async def test_any_base_exception_from_a_function_reaches_its_caller_and_changes_nothing(
    cluster: Any, kv: kvclient.Kv, error: type[BaseException]
) -> None:
    def stop(value: Any) -> Any:
        raise error

    with pytest.raises((error, RuntimeError)):  # a coroutine converts StopIteration to RuntimeError
        await kv.update("n", stop)
    assert not cluster.requests(m.Mutate)
    assert (await kv.update("n", plus_one, default=0)).value == 1


async def test_an_exception_caused_by_a_stale_value_is_retried(cluster: Any, kv: kvclient.Kv) -> None:
    """The client's cached balance may predate a deposit, so the withdrawal must be tried on the current value."""
    other = await cluster.connect()

    def withdraw(balance: int) -> int:
        if balance < 10:
            raise LookupError(balance)
        return balance - 10

    await kv.update("balance", lambda _: 0)
    await other.put("balance", 15, consistency="strong")
    assert (await kv.update("balance", withdraw)).value == 5
    with pytest.raises(LookupError):
        await kv.update("balance", withdraw)


async def test_an_exception_caused_by_an_uncommitted_value_is_retried(cluster: Any, kv: kvclient.Kv) -> None:
    """The batch conflicts, so the second function's first input was never the key's value."""
    other = await cluster.connect()
    await kv.update("n", lambda _: 1)
    await other.put("n", 5, consistency="strong")

    def only_five(value: int) -> int:
        return value + 1 if value == 6 else fail(value)

    one, two = await asyncio.gather(kv.update("n", plus_one), kv.update("n", only_five))
    assert (one.value, two.value) == (6, 7)


async def test_functions_beyond_the_time_budget_wait_for_the_next_write(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(update_queue, "APPLYING_S", 0)
    items = await asyncio.gather(*(kv.update("n", plus_one, default=0) for _ in range(5)))
    assert [item.value for item in items] == [1, 2, 3, 4, 5]
    assert len(cluster.requests(m.Mutate)) == 5


async def test_cancelling_a_call_does_not_affect_the_others(cluster: Any, kv: kvclient.Kv) -> None:
    node = cluster.primary("n")
    node.rule = lambda message: node.HOLD if type(message) is m.Mutate else None
    sent = await started(kv.update("n", plus_one, default=0), kv.update("n", plus_one, default=0))
    await node.received(1, m.Mutate)
    waiting = await started(kv.update("n", plus_one, default=0), kv.update("n", plus_one, default=0))
    sent[0].cancel()
    waiting[0].cancel()
    await asyncio.wait([sent[0], waiting[0]])
    node.release()
    assert ((await sent[1]).value, (await waiting[1]).value) == (2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [False, True])
async def test_each_call_resolves_its_own_unknown_outcome(cluster: Any, kv: kvclient.Kv, is_applied: bool) -> None:
    """R23, R70: the shared write of three calls, or its reply, is lost. Each call retries, one from another client."""

    def lose(message: list[Any]) -> Any:
        if type(message) is not m.Mutate:
            return None
        if is_applied:
            cluster.answer(message)
        return "hold"

    await kv.update("n", lambda _: 0)
    cluster.everywhere(lose)
    calls = await started(*(kv.update("n", plus_one, timeout=0.5) for _ in range(3)))
    unknown = list(await asyncio.gather(*calls, return_exceptions=True))
    assert all(isinstance(error, kvclient.OutcomeUnknown) for error in unknown)
    assert len({error.operation_id for error in unknown}) == 3
    cluster.everywhere(None)
    other = await cluster.connect()
    for client, error in zip((kv, other, kv), unknown, strict=True):
        await client.update("n", plus_one, operation_id=error.operation_id)
    for node in cluster.nodes:
        node.release()  # the original write arrives late and is not applied
    assert (await kv.get("n")).value == 3
    await kv.delete("n", consistency="strong")
    if is_applied:
        assert (await kv.update("n", plus_one, operation_id=unknown[0].operation_id)).value == 1


@pytest.mark.slow
async def test_a_short_timeout_ends_only_its_own_call(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.update("n", lambda _: 0)
    node = cluster.primary("n")
    node.rule = lambda message: node.HOLD if type(message) is m.Mutate else None
    short_call, long_call = await started(kv.update("n", plus_one, timeout=0.5), kv.update("n", plus_one, timeout=60))
    await node.received(2, m.Mutate)
    (late,) = await started(kv.update("n", plus_one, timeout=0.05))
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await short_call
    with pytest.raises(kvclient.DeadlineExceeded):
        await late
    node.release()
    assert (await long_call).value == 2
    assert (await kv.update("n", plus_one)).value == 3
    assert (await kv.update("n", plus_one, operation_id=unknown.value.operation_id)).value == 1
    assert (await kv.get("n")).value == 3


async def test_the_outcome_of_a_shared_write_is_kept_for_a_call_that_timed_out(cluster: Any, kv: kvclient.Kv) -> None:
    """R23: not even a write that started earlier and is resent afterwards may release the outcome."""
    await kv.update("n", lambda _: 0)
    node = cluster.primary("n")
    node.rule = lambda message: node.HOLD if type(message) is m.Mutate else None
    short_call, long_call = await started(kv.update("n", plus_one, timeout=0.5), kv.update("n", plus_one, timeout=60))
    await node.received(2, m.Mutate)
    (put,) = await started(kv.put("n", 10, consistency="strong", timeout=60))
    await node.received(3, m.Mutate)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await short_call
    (peer, shared), _ = node.held
    peer.send(cluster.answer(shared))
    assert (await long_call).value == 2
    node.rule = None
    peer.transport.abort()
    assert (await put).value == 10
    assert (await kv.update("n", plus_one, operation_id=unknown.value.operation_id)).value == 1
    assert (await kv.get("n")).value == 10


async def test_the_operation_id_of_an_update_is_rejected_by_other_calls(kv: kvclient.Kv) -> None:
    with pytest.raises(kvclient.InvalidRequest, match=r"only update\(\)"):
        await kv.put("n", 1, operation_id="0011223344556677/1/1700000000000/1700000005000/1")


async def test_calls_beyond_the_queue_limit_are_rejected_at_once(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(update_queue, "WAITING_MAX", 2)
    outcomes = await asyncio.gather(*(kv.update("n", plus_one, default=0) for _ in range(3)), return_exceptions=True)
    assert isinstance(outcomes[2], kvclient.Overloaded)
    assert (await kv.get("n")).value == 2


async def test_idle_keys_are_evicted(kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(update_queue, "IDLE_MAX", 2)
    for number in range(5):
        await kv.update(f"k{number}", lambda _: 1)
    assert (len(kv._updates._idle), kv._updates._busy) == (2, {})


async def test_close_reports_the_outcome_of_each_call(cluster: Any, kv: kvclient.Kv) -> None:
    node = cluster.primary("n")
    node.rule = lambda message: node.HOLD if type(message) is m.Mutate else None
    (sent,) = await started(kv.update("n", plus_one, default=0))
    await node.received(1, m.Mutate)
    (waiting,) = await started(kv.update("n", plus_one, default=0))
    await kv.close()
    with pytest.raises(kvclient.OutcomeUnknown):
        await sent
    for unsent in (waiting, kv.update("n", plus_one)):
        with pytest.raises(kvclient.NotConnected, match="closed"):
            await unsent


async def test_a_function_runs_in_its_callers_context(kv: kvclient.Kv) -> None:
    user = contextvars.ContextVar("user", default="nobody")

    async def sign(name: str) -> kvclient.Item:
        user.set(name)
        return await kv.update("names", lambda names: [*names, user.get()], default=[])

    await asyncio.gather(sign("ada"), sign("bob"))
    assert (await kv.get("names")).value == ["ada", "bob"]


async def test_an_async_function_is_rejected_with_a_remedy(kv: kvclient.Kv) -> None:
    async def later(value: Any) -> Any:
        return value

    with pytest.raises(kvclient.InvalidRequest, match="plain function"):
        await kv.update("n", later)


async def test_a_function_that_mutates_the_value_and_returns_none_is_rejected(kv: kvclient.Kv) -> None:
    await kv.put("k", [1], consistency="strong")
    for key in ("k", "absent"):
        with pytest.raises(kvclient.InvalidRequest, match="return the value"):
            await kv.update(key, lambda values: values.append(2), default=[])
    assert (await kv.get("k")).value == [1]
    assert (await kv.update("k", lambda _: None)).value is None


async def test_update_of_a_missing_key_passes_a_copy_of_the_default(cluster: Any, kv: kvclient.Kv) -> None:
    def append(value: list[int]) -> list[int]:
        value.append(1)
        return value

    default: list[int] = []
    one, two = await asyncio.gather(*(kv.update("k", append, default=default) for _ in range(2)))
    assert (one.value, two.value, default) == ([1], [1, 1], [])
    seen: list[Any] = []
    await kv.update("other", lambda value: seen.append(value) or 1)
    assert seen == [None]


@pytest.mark.slow
async def test_an_update_that_always_conflicts_ends_as_not_applied(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 1)
    current = cluster.body(b"default\0k")

    def lose(message: list[Any]) -> Any:
        if type(message) is not m.Mutate:
            return None
        if len(cluster.requests(m.Mutate)) == 1 + 3:  # the put, and three attempts
            kv._updates._busy[message.name]._paused_until_s = math.inf  # the next attempt does not start in time
        return m.Conflict(message.number, current)

    cluster.everywhere(lose)
    with pytest.raises(kvclient.DeadlineExceeded, match="changed by other writers 3 times") as late:
        await kv.update("k", plus_one, timeout=1)
    assert late.value.outcome == "not applied"
    assert isinstance(late.value.__cause__, kvclient.EtagMismatch)


# -- with a caller-supplied operation id


async def test_resuming_an_update_after_a_conflict_finds_the_applied_attempt(cluster: Any, kv: kvclient.Kv) -> None:
    """R69: one client's second attempt is applied, and another client resumes the update. It takes effect once."""
    other = await cluster.connect()
    operation = kv.new_operation_id()
    await other.put("n", 10, consistency="strong")
    node = cluster.primary("n")

    def overtake(message: list[Any]) -> Any:
        if type(message) is not m.Mutate:
            return None
        node.rule = None
        cluster.world.mutate("n", m.PUT, b"\x0110")
        cluster.world.run()
        return None

    node.rule = overtake
    assert (await kv.update("n", plus_one, operation_id=operation)).value == 11
    assert len(cluster.requests(m.Mutate)) == 3
    assert (await other.update("n", plus_one, operation_id=str(operation))).value == 11


async def test_an_update_with_an_expired_id_is_not_applied(cluster: Any, kv: kvclient.Kv) -> None:
    """R24: continuing under another id would hide the outcome from a retry with this one."""
    node = cluster.primary("n")
    node.rule = lambda message: (
        node.failed(message, "deadline-exceeded", settled=1) if type(message) is m.Mutate else None
    )
    with pytest.raises(kvclient.DeadlineExceeded):
        await kv.update("n", plus_one, default=0, operation_id=kv.new_operation_id())
    assert len(cluster.requests(m.Mutate)) == 1


async def test_the_outcome_stays_unknown_if_the_id_cannot_be_queried(cluster: Any, kv: kvclient.Kv) -> None:
    """R21: a failed read now proves nothing about an earlier call."""
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    for part in ("", "/2"):
        operation = f"0011223344556677/1/1700000000000/1700000005000{part}"
        with pytest.raises(kvclient.OutcomeUnknown) as unknown:
            await kv.update("n", plus_one, operation_id=operation)
        assert unknown.value.operation_id == operation


async def test_an_exception_during_the_retry_of_an_applied_update_is_outcome_unknown(kv: kvclient.Kv) -> None:
    """The withdrawal was applied, so reporting "insufficient funds, nothing was changed" would be wrong."""

    def withdraw(balance: int) -> int:
        if balance < 100:
            raise ValueError("insufficient funds")
        return balance - 100

    operation = kv.new_operation_id()
    await kv.put("poor", 50, consistency="strong")
    with pytest.raises(ValueError, match="insufficient"):
        await kv.update("poor", withdraw, operation_id=operation)
    operation = kv.new_operation_id()
    await kv.put("n", 100, consistency="strong")
    assert (await kv.update("n", withdraw, operation_id=operation)).value == 0
    with pytest.raises(kvclient.OutcomeUnknown, match="insufficient funds"):
        await kv.update("n", withdraw, operation_id=operation)


async def test_a_retry_that_times_out_is_not_reported_as_not_applied(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exactly_once, "RACE_PAUSE_S", 0.1)
    monkeypatch.setattr(runtime, "fraction", lambda: 1.0)
    operation = kv.new_operation_id()
    node = cluster.primary("n")
    await kv.put("n", 1)
    node.rule = lambda message: (
        m.Conflict(message.number, cluster.body(message.name)) if type(message) is m.Mutate else None
    )
    with pytest.raises(kvclient.OutcomeUnknown):
        await kv.update("n", plus_one, operation_id=str(operation), timeout=0.05)
