"""`update`: calls that wait for one key share a write, and each ends as if they had run one after the other."""

from __future__ import annotations

import asyncio
import contextvars
import math
from typing import Any

import pytest

import kvclient
from kvclient import runtime
from kvclient.ops import update, update_queue
from kvclient.wire import messages as m


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever shares a write does not depend on how fast the functions run."""
    monkeypatch.setattr(update_queue, "APPLYING_S", 60)


def plus_one(value: int) -> int:
    return value + 1


def fail(value: Any) -> Any:
    raise LookupError(value)


async def started(*calls: Any) -> list[asyncio.Task[Any]]:
    """Begin calls, and let them come to their turn."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    await asyncio.sleep(0)
    return tasks


async def test_calls_that_wait_for_a_key_share_a_write(cluster: Any, kv: kvclient.Kv) -> None:
    counter = kv.store("default", ttl=60)
    items = await asyncio.gather(*(store.update("n", plus_one, default=0) for store in [kv, counter] * 500))
    assert [item.value for item in items] == list(range(1, 1001))
    assert len(cluster.requests(m.Mutate)) < 100
    assert [item.version for item in items] == sorted({item.version for item in items})
    assert (items[-2].expires_at, items[-1].expires_at is None) == (None, False)
    assert await kv.get("n") == items[-1]


async def test_only_the_last_of_them_has_the_etag_that_stands(cluster: Any, kv: kvclient.Kv) -> None:
    """R7: otherwise an earlier caller would overwrite what the later ones did."""
    first, second, last = await asyncio.gather(*(kv.update("n", plus_one, default=0) for _ in range(3)))
    assert len(cluster.requests(m.Mutate)) == 1
    for early in (first, second):
        with pytest.raises(kvclient.EtagMismatch) as lost:
            await kv.put("n", 100, etag=early.etag)
        assert lost.value.current == last
    assert (await kv.put("n", 100, etag=last.etag)).value == 100


async def test_a_function_that_raises_fails_its_own_call_alone(kv: kvclient.Kv) -> None:
    calls = [kv.update("n", function, default=0) for function in (plus_one, fail, lambda value: {1}, plus_one)]
    one, raised, unstorable, two = await asyncio.gather(*calls, return_exceptions=True)
    assert (one.value, two.value) == (1, 2)
    assert isinstance(raised, LookupError)
    assert raised.args == (1,)
    assert isinstance(unstorable, kvclient.InvalidRequest)


@pytest.mark.parametrize("error", [StopIteration, SystemExit, asyncio.CancelledError])
async def test_whatever_a_function_raises_is_its_callers_and_changes_nothing(
    cluster: Any, kv: kvclient.Kv, error: type[BaseException]
) -> None:
    def stop(value: Any) -> Any:
        raise error

    with pytest.raises((error, RuntimeError)):  # a coroutine cannot let StopIteration out
        await kv.update("n", stop)
    assert not cluster.requests(m.Mutate)
    assert (await kv.update("n", plus_one, default=0)).value == 1


async def test_an_exception_over_a_value_that_did_not_stand_any_more_does_not_count(
    cluster: Any, kv: kvclient.Kv
) -> None:
    """What this client remembers may be old: whoever was paid since can pay."""
    other = await cluster.connect()

    def pay(balance: int) -> int:
        if balance < 10:
            raise LookupError(balance)
        return balance - 10

    await kv.update("balance", lambda _: 0)
    await other.put("balance", 15, consistency="strong")
    assert (await kv.update("balance", pay)).value == 5
    with pytest.raises(LookupError):
        await kv.update("balance", pay)


async def test_an_exception_over_a_value_that_never_stood_does_not_count(cluster: Any, kv: kvclient.Kv) -> None:
    """The first call loses its race, so the second never saw what the first had made of the old value."""
    other = await cluster.connect()
    await kv.update("n", lambda _: 1)
    await other.put("n", 5, consistency="strong")

    def only_five(value: int) -> int:
        return value + 1 if value == 6 else fail(value)

    one, two = await asyncio.gather(kv.update("n", plus_one), kv.update("n", only_five))
    assert (one.value, two.value) == (6, 7)


async def test_functions_that_take_long_wait_for_another_write(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(update_queue, "APPLYING_S", 0)
    items = await asyncio.gather(*(kv.update("n", plus_one, default=0) for _ in range(5)))
    assert [item.value for item in items] == [1, 2, 3, 4, 5]
    assert len(cluster.requests(m.Mutate)) == 5


async def test_a_cancelled_call_takes_nobody_with_it(cluster: Any, kv: kvclient.Kv) -> None:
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


@pytest.mark.parametrize("is_applied", [False, True])
async def test_each_call_settles_its_own_unknown_outcome(cluster: Any, kv: kvclient.Kv, is_applied: bool) -> None:
    """R23, R70: the write of three calls is lost, or the answer to it; each asks again, some in another process."""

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
        node.release()  # the write itself arrives late, and is not applied any more
    assert (await kv.get("n")).value == 3
    await kv.delete("n", consistency="strong")
    if is_applied:
        assert (await kv.update("n", plus_one, operation_id=unknown[0].operation_id)).value is None


async def test_a_short_timeout_ends_its_own_call_alone(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.update("n", lambda _: 0)
    node = cluster.primary("n")
    node.rule = lambda message: node.HOLD if type(message) is m.Mutate else None
    hasty, patient = await started(kv.update("n", plus_one, timeout=0.5), kv.update("n", plus_one, timeout=60))
    await node.received(2, m.Mutate)
    (late,) = await started(kv.update("n", plus_one, timeout=0.05))
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await hasty
    with pytest.raises(kvclient.DeadlineExceeded):
        await late
    node.release()
    assert (await patient).value == 2
    assert (await kv.update("n", plus_one)).value == 3
    assert (await kv.update("n", plus_one, operation_id=unknown.value.operation_id)).value == 3


async def test_no_other_write_makes_a_shared_one_forgotten_that_somebody_gave_up(cluster: Any, kv: kvclient.Kv) -> None:
    """R23: not even one that had begun before, and is sent once more afterwards."""
    await kv.update("n", lambda _: 0)
    node = cluster.primary("n")
    node.rule = lambda message: node.HOLD if type(message) is m.Mutate else None
    hasty, patient = await started(kv.update("n", plus_one, timeout=0.5), kv.update("n", plus_one, timeout=60))
    await node.received(2, m.Mutate)
    (put,) = await started(kv.put("n", 10, consistency="strong", timeout=60))
    await node.received(3, m.Mutate)
    with pytest.raises(kvclient.OutcomeUnknown) as unknown:
        await hasty
    (peer, shared), _ = node.held
    peer.send(cluster.answer(shared))
    assert (await patient).value == 2
    node.rule = None
    peer.transport.abort()
    assert (await put).value == 10
    assert (await kv.update("n", plus_one, operation_id=unknown.value.operation_id)).value == 10


async def test_the_id_of_an_update_is_for_updates(kv: kvclient.Kv) -> None:
    with pytest.raises(kvclient.InvalidRequest, match=r"only update\(\)"):
        await kv.put("n", 1, operation_id="0011223344556677/1/1700000000000/1700000005000/1")


async def test_more_calls_than_may_wait_are_refused_at_once(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(update_queue, "WAITING_MAX", 2)
    outcomes = await asyncio.gather(*(kv.update("n", plus_one, default=0) for _ in range(3)), return_exceptions=True)
    assert isinstance(outcomes[2], kvclient.Overloaded)
    assert (await kv.get("n")).value == 2


async def test_keys_that_nobody_updates_are_forgotten(kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(update_queue, "IDLE_MAX", 2)
    for number in range(5):
        await kv.update(f"k{number}", lambda _: 1)
    assert (len(kv._turns._idle), kv._turns._busy) == (2, {})


async def test_closing_says_what_became_of_each_call(cluster: Any, kv: kvclient.Kv) -> None:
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


async def test_an_async_function_is_refused_with_what_to_do(kv: kvclient.Kv) -> None:
    async def later(value: Any) -> Any:
        return value

    with pytest.raises(kvclient.InvalidRequest, match="plain function"):
        await kv.update("n", later)


async def test_a_function_that_changes_the_value_and_returns_none_does_not_wipe_it_out(kv: kvclient.Kv) -> None:
    await kv.put("k", [1], consistency="strong")
    for key in ("k", "absent"):
        with pytest.raises(kvclient.InvalidRequest, match="return the value"):
            await kv.update(key, lambda values: values.append(2), default=[])
    assert (await kv.get("k")).value == [1]
    assert (await kv.update("k", lambda _: None)).value is None


async def test_update_of_an_absent_key_passes_the_default_unharmed(cluster: Any, kv: kvclient.Kv) -> None:
    def append(value: list[int]) -> list[int]:
        value.append(1)
        return value

    default: list[int] = []
    one, two = await asyncio.gather(*(kv.update("k", append, default=default) for _ in range(2)))
    assert (one.value, two.value, default) == ([1], [1, 1], [])
    seen: list[Any] = []
    await kv.update("other", lambda value: seen.append(value) or 1)
    assert seen == [None]


async def test_an_update_that_loses_every_race_ends_as_not_applied(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 1)
    stands = cluster.body(b"default\0k")

    def lose(message: list[Any]) -> Any:
        if type(message) is not m.Mutate:
            return None
        if len(cluster.requests(m.Mutate)) == 3:
            kv._turns._busy[message.name]._not_before_s = math.inf  # its next turn does not come in time
        return m.Conflict(message.number, stands)

    cluster.everywhere(lose)
    with pytest.raises(kvclient.DeadlineExceeded, match="changed by others 3 times") as late:
        await kv.update("k", plus_one, timeout=1)
    assert late.value.outcome == "not applied"
    assert isinstance(late.value.__cause__, kvclient.EtagMismatch)


# -- under an id of the caller's own


async def test_whoever_resumes_an_update_that_lost_a_race_finds_what_it_did_then(cluster: Any, kv: kvclient.Kv) -> None:
    """R69: a process that ends after its second attempt was applied, and the one that goes on for it: one effect."""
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


async def test_an_update_whose_id_is_too_old_was_not_applied(cluster: Any, kv: kvclient.Kv) -> None:
    """R24.  Another id would hide from whoever asks with this one what was done."""
    node = cluster.primary("n")
    node.rule = lambda message: (
        node.failed(message, "deadline-exceeded", settled=1) if type(message) is m.Mutate else None
    )
    with pytest.raises(kvclient.DeadlineExceeded):
        await kv.update("n", plus_one, default=0, operation_id=kv.new_operation_id())
    assert len(cluster.requests(m.Mutate)) == 1


async def test_an_id_that_cannot_be_asked_for_stays_unknown(cluster: Any, kv: kvclient.Kv) -> None:
    """R21: that nothing can be read now says nothing about an earlier call."""
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    for part in ("", "/2"):
        operation = f"0011223344556677/1/1700000000000/1700000005000{part}"
        with pytest.raises(kvclient.OutcomeUnknown) as unknown:
            await kv.update("n", plus_one, operation_id=operation)
        assert unknown.value.operation_id == operation


async def test_what_an_applied_update_has_left_behind_does_not_speak_against_it(kv: kvclient.Kv) -> None:
    """The money is gone, so to say "insufficient funds, nothing was changed" would be a lie."""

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


async def test_who_asks_for_an_update_and_runs_out_of_time_is_not_told_that_it_was_not_applied(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(update, "RACE_PAUSE_S", 0.1)
    monkeypatch.setattr(runtime, "fraction", lambda: 1.0)
    operation = kv.new_operation_id()
    node = cluster.primary("n")
    node.rule = lambda message: (
        m.Conflict(message.number, cluster.body(message.name)) if type(message) is m.Mutate else None
    )
    await kv.put("n", 1)
    with pytest.raises(kvclient.OutcomeUnknown):
        await kv.update("n", plus_one, operation_id=str(operation), timeout=0.05)
