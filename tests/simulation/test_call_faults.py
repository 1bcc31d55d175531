"""The faults of `chaos(kinds="calls")`: each is one that a cluster can cause, and correct programs survive them."""

import asyncio
import re
from contextlib import suppress
from dataclasses import replace
from inspect import signature

import pytest
from unit.client import every_call

import kvclient
import kvnode
from kvclient import DeadlineExceeded, KvError, OutcomeUnknown, Put
from kvclient.call_kinds import CALLS, Access, CallKind, Quorum, Shape
from kvnode.config import local
from kvnode.faults import call_faults
from kvnode.faults.fault_log import FaultLog
from kvnode.testing.simulated import Simulator
from kvnode.util import current_request

OF_WRITES = {"delay", "refusal", "lost request", "lost reply"}


def run(program, after=None, *, nodes=1, kinds="calls", seed=0):
    """Run `program(kv)` under faults, and `after(kv)` without. Return the faults of the calls."""
    injections = []

    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            async with sim.chaos(kinds=kinds):
                await program(kv)
            if after:
                await after(kv)
        injections.extend(sim.faults._log.all_injections())

    Simulator(local(nodes))(scenario, seeds=[seed], timeout=3600)
    return injections


def kinds_of(injections):
    return {each.kind for each in injections}


async def retried(call):
    while True:
        with suppress(KvError):
            return await call()


async def once(write, kv, operation_id=None):
    """Apply a write exactly once, by believing what each error says."""
    while True:
        try:
            return await write(kv, operation_id=operation_id)
        except OutcomeUnknown as error:
            operation_id = error.operation_id
        except KvError:
            operation_id = None


async def incr(kv, **options):
    await kv.incr("n", **options)


async def update(kv, **options):
    await kv.update("n", lambda n: n + 1, default=0, **options)


async def transact(kv, **options):
    await kv.transact("n", [kvclient.Add(1)], **options)


def holds(value):
    async def check(kv):
        assert (await kv.get("n", consistency="strong")).value == value

    return check


@pytest.mark.parametrize("has_own_ids", [False, True])
@pytest.mark.parametrize("write", [incr, update, transact])
def test_a_program_that_believes_the_errors_applies_each_write_once(write, has_own_ids):
    async def worker(kv):
        for _ in range(15):
            await once(write, kv, kv.new_operation_id() if has_own_ids else None)

    injections = run(lambda kv: asyncio.gather(worker(kv), worker(kv)), holds(30))
    assert kinds_of(injections) >= {"lost request", "lost reply"}


@pytest.mark.parametrize("write", [incr, update])
def test_the_history_of_such_a_program_passes(write):
    async def program(kv):
        for _ in range(15):
            await once(write, kv)

    with kvnode.History() as history:
        run(program, holds(15))
    history.check().assert_passed(allow_anomalies=False)
    assert f"calls:\n- `{write.__name__}` at " in str(history.check())


def test_the_history_of_an_update_passes_if_its_retry_fails_too():
    async def scenario(sim):
        async with kvclient.connect(sim.address, timeout=1) as kv:
            await update(kv)
            sim.faults.hold_answers("n1")
            asyncio.get_running_loop().call_later(3, sim.faults.heal)
            await once(update, kv)
            await holds(2)(kv)

    with kvnode.History() as history:
        Simulator(local(1))(scenario, seeds=1)
    history.check().assert_passed()


def test_a_blind_retry_charges_twice_and_the_failure_names_the_lost_reply():
    async def program(kv):
        for _ in range(4):
            await retried(lambda: incr(kv))
        await holds(4)(kv)

    with pytest.raises(AssertionError, match=r"the reply to `incr` at \S+test_call_faults.py:\d+ was lost"):
        run(program)


async def buffered_put(tx, key):
    tx.put(key, 1)


@pytest.mark.parametrize(
    ("write", "store"),
    [
        (lambda kv, key: kv.put(key, 1), "default"),
        (lambda kv, key: kv.put(key, 1, create=True), "default"),
        (lambda kv, key: kv.put(key, 1, consistency="quorum"), "default"),
        (lambda kv, key: kv.put_many({key: 1}, raise_errors=True), "default"),
        (lambda kv, key: kv.incr(key), "default"),
        (lambda kv, key: kv.update(key, lambda _: 1), "default"),
        (lambda kv, key: kv.transact({key: Put(1), "other": Put(1)}), "default"),
        (lambda kv, key: kv.atomically(lambda tx: buffered_put(tx, key)), "default"),
        (lambda kv, key: kv.add(key, 1), "counters"),
    ],
)
def test_a_write_meets_each_fault_in_its_first_six_calls_and_only_a_lost_reply_hides_an_effect(write, store):
    failed, applied = [], []

    async def program(kv):
        for key in "abcdef":
            try:
                await write(kv.store(store), key)
            except KvError:
                failed.append(key)

    async def after(kv):
        applied.extend([await kv.store(store).exists(key) for key in failed])

    first, *others = injections = run(program, after)
    assert first.kind == "delay"
    assert kinds_of(injections) == OF_WRITES
    assert applied == [each.kind == "lost reply" for each in others]


@pytest.mark.parametrize(
    "write",
    [
        lambda kv: kv.put("n", 1, exactly_once=False),
        lambda kv: kv.put("n", 1, consistency="strong"),
        lambda kv: kv.touch("n", 600),
        lambda kv: kv.incr("n"),
        lambda kv: kv.update("n", lambda _: 1),
        lambda kv: kv.atomically(lambda tx: buffered_put(tx, "n")),
        lambda kv: kv.store("counters").add("n", 1),
    ],
)
def test_an_unknown_outcome_has_the_attributes_of_a_real_one(write):
    async def attributes(kv):
        while True:
            try:
                await write(kv)
            except OutcomeUnknown as error:
                return error.retryable, error.operation_id.count("/"), bool(error.reason)
            except KvError:
                pass

    async def scenario(sim):
        async with kvclient.connect(sim.address, timeout=1) as kv:
            async with sim.chaos(kinds="calls"):
                injected = await attributes(kv)
            await write(kv)
            sim.faults.hold_answers("n1")
            assert injected == await attributes(kv)

    Simulator(local(1))(scenario, seeds=1)


def test_only_a_pop_that_finds_its_key_can_have_an_unknown_outcome():
    popped = set()

    async def program(kv, *, exists):
        for _ in range(12):
            if exists:
                await retried(lambda: kv.put("job", 1))
            try:
                await kv.pop("job")
            except OutcomeUnknown as error:
                popped.add(error.item.value)
            except KvError:
                pass

    assert kinds_of(run(lambda kv: program(kv, exists=False))) == {"delay", "refusal"}
    assert kinds_of(each for each in run(lambda kv: program(kv, exists=True)) if each.method == "pop") == OF_WRITES
    assert popped == {1}


def test_a_put_after_a_pop_or_a_retried_update_is_no_lost_update():
    async def program(kv):
        for _ in range(8):
            await once(update, kv)
            other_caller = asyncio.create_task(once(incr, kv))
            await asyncio.sleep(1)
            await other_caller
            await retried(lambda: kv.put("n", 100))
            await retried(lambda: kv.pop("n"))
            await retried(lambda: kv.put("n", 200))

    with kvnode.History() as history:
        run(program)
    assert history.check().lost_updates == []


def test_an_id_that_may_have_been_sent_is_never_refused():
    async def program(kv):
        operation_id = kv.new_operation_id(timeout=60)
        for _ in range(20):
            with suppress(OutcomeUnknown):
                await incr(kv, operation_id=operation_id)

    assert kinds_of(run(program, holds(1))) == OF_WRITES - {"refusal"}


async def listed(kv):
    return [item async for item in kv.scan()]


async def locked(kv):
    async with kv.lock("lock", ttl=5, wait=0):
        pass


@pytest.mark.parametrize(
    "read",
    [
        lambda kv: kv.get("n"),
        lambda kv: kv.get_many(["a", "b"], raise_errors=True),
        lambda kv: kv.snapshot(["a", "b"]),
        lambda kv: kv.count(),
        listed,
        locked,
    ],
)
def test_a_read_or_a_lock_with_a_time_limit_is_refused_at_its_second_call(read):
    async def program(kv):
        async def call():
            await read(kv)

        await call()
        with pytest.raises((kvclient.NotConnected, DeadlineExceeded)):
            await call()

    run(program)


@pytest.mark.parametrize("is_fenced", [False, True])
def test_a_lost_lock_lets_a_write_through_unless_it_is_fenced(is_fenced):
    async def add(kv, number):
        async with kv.lock("lock", ttl=30) as lease:
            item = await kv.get("n", consistency="strong")
            numbers = sorted({*(item.value if item else ()), number})
            await kv.transact("n", Put(numbers), lease=lease if is_fenced else None)

    async def worker(kv, numbers):
        for number in numbers:
            await retried(lambda number=number: add(kv, number))

    async def after(kv):
        if is_fenced:
            await holds(list(range(20)))(kv)

    with kvnode.History() as history:
        injections = run(lambda kv: asyncio.gather(worker(kv, range(10)), worker(kv, range(10, 20))), after)
    assert "lost lock" in kinds_of(injections)
    history.check().assert_passed(allow_anomalies=not is_fenced)
    assert bool(history.check().unfenced_writes) != is_fenced


def test_a_retry_loop_of_many_calls_makes_progress():
    async def read_all(kv):
        for key in range(50):
            await kv.get(str(key))

    assert "refusal" in kinds_of(run(lambda kv: retried(lambda: read_all(kv))))


@pytest.mark.parametrize("start", [lambda call: call, asyncio.gather])
def test_a_busy_caller_of_a_helper_leaves_faults_for_a_rare_one(start):
    async def program(kv):
        for _ in range(30):
            with suppress(KvError):
                await start(incr(kv))
        for _ in range(12):
            with suppress(KvError):
                await start(incr(kv))

    kinds = [each.kind for each in run(program)]
    assert all(kinds.count(kind) >= 2 for kind in OF_WRITES), kinds


def test_a_helper_that_each_line_calls_once_gets_errors():
    async def program(kv):
        await incr(kv)
        with pytest.raises(OutcomeUnknown):
            await incr(kv)

    run(program)


async def three_lines(kv, order):
    await kv.get("user")
    await kv.put(f"order/{order}", 1)
    await kv.put(f"index/{order}", 1)


async def one_loop(kv, order):
    for part in range(4):
        await kv.put(f"order/{order}/{part}", 1)


@pytest.mark.parametrize("start", [lambda call: call, asyncio.create_task])
@pytest.mark.parametrize(("handler", "lines"), [(three_lines, 3), (one_loop, 1)])
def test_each_line_of_a_handler_gets_errors_but_its_retry_gets_none(handler, lines, start):
    failures = []

    async def program(kv):
        for order in range(8):
            for attempt in (1, 2):
                with suppress(KvError):
                    await start(handler(kv, order))
                    break
                failures.append(attempt)

    assert len({each.site for each in run(program) if each.error}) == lines
    assert set(failures) == {1}


async def after_a_retried_loop(kv):
    for key in "ab":
        await retried(lambda key=key: kv.put(key, 1))
    for _ in range(3):
        await retried(lambda: kv.incr("n"))


async def after_an_ignored_error(kv):
    for key in "ab":
        with suppress(KvError):
            await kv.get(key)
    for _ in range(3):
        await retried(lambda: kv.incr("n"))


async def in_an_except_branch(kv):
    for order in range(12):
        try:
            await kv.put(f"order/{order}", 1)
        except KvError:
            await retried(lambda: kv.incr("refunds"))


async def after_calls_that_each_task_retries_singly(kv):
    async def place(order):
        await retried(lambda: kv.get("user"))
        await retried(lambda: kv.put(f"order/{order}", 1))
        await retried(lambda: kv.put(f"index/{order}", 1))
        await retried(lambda: kv.put(f"mail/{order}", 1))
        await retried(lambda: kv.put(f"log/{order}", 1))
        await retried(lambda: kv.incr("n"))

    await asyncio.gather(*map(place, range(10)))


@pytest.mark.parametrize(
    "program",
    [after_a_retried_loop, after_an_ignored_error, in_an_except_branch, after_calls_that_each_task_retries_singly],
)
def test_a_call_that_follows_an_error_but_is_no_retry_gets_errors(program):
    assert "lost reply" in kinds_of(each for each in run(program) if each.method == "incr")


@pytest.mark.parametrize(("tasks", "orders"), [(1, 8), (8, 1)])
def test_a_second_attempt_in_an_except_branch_gets_no_error(tasks, orders):
    async def program(kv):
        await asyncio.gather(*(place(kv, first=task * orders) for task in range(tasks)))

    async def place(kv, first):
        for order in range(first, first + orders):
            try:
                await three_lines(kv, order)
            except KvError:
                await three_lines(kv, order)

    assert "lost reply" in kinds_of(run(program))


def test_a_program_does_not_join_the_faults_of_a_release_with_another_table():
    with call_faults.injecting(FaultLog([]), seed=0) as faults:
        (faults.directory / "lines").unlink()
        (faults.directory / "lines").write_bytes(bytes(73_733))  # the size in release 0.10
        with pytest.raises(ValueError, match="another release"):
            call_faults.CallFaults(faults.directory)


async def request(kv, keys):
    """Save keys as the gateway does."""
    current_request.begin("save")
    await asyncio.gather(*(kv.put(key, 1) for key in keys), return_exceptions=True)


def test_a_request_to_the_gateway_gets_at_most_one_fault():
    assert len(run(lambda kv: request(kv, ["order-1", "order-2", "order-3", "stock"]))) == 1


def test_names_become_one_family_and_leave_room_for_prefixes():
    async def program(kv):
        for key in [*(f"jo{letter}" for letter in "abcdefghijklmnop"), "order-1"]:
            await request(kv, [key])

    injections = run(program)
    assert kinds_of(each for each in injections if each.site == "save (*)") == OF_WRITES
    assert injections[-1].site == "save (order*)"


def test_the_chart_and_the_table_show_the_injected_errors():
    async def program(kv):
        for key in "abcdef":
            with suppress(KvError):
                await kv.put(key, 1, consistency="strong")

    with kvnode.History() as history:
        run(program)
    page = history.check()._page()
    totals = [sum(map(int, re.findall(rf"(\d+) {name}[,<]", page))) for name in ("strong", "failed", "unknown")]
    assert totals == [3, 1, 2]
    assert "2 OutcomeUnknown" in page


def test_a_seed_repeats_its_faults():
    async def program(kv):
        for _ in range(10):
            await once(incr, kv)

    assert run(program) == run(program) != run(program, seed=1)


def test_calls_get_no_faults_by_default():
    assert run(lambda kv: once(incr, kv), kinds=None) == []


@pytest.mark.parametrize("is_other_simulation", [False, True])
def test_a_client_of_another_cluster_is_never_disturbed(is_other_simulation):
    async def scenario(sim):
        other = FaultLog(sim.faults._log.addresses if is_other_simulation else ["other.invalid:1"])
        async with kvclient.connect(sim.address) as earlier:
            with call_faults.injecting(other, 0, object() if is_other_simulation else asyncio.get_running_loop()):
                async with kvclient.connect(sim.address) as later:
                    await incr(earlier)
                    await incr(later)
        assert other.all_injections() == []

    Simulator(local(1))(scenario, seeds=1)


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda kv: kv.get(""), kvclient.InvalidRequest),
        (lambda kv: kv.put("n", object()), kvclient.InvalidRequest),
        (lambda kv: kv.incr("n", operation_id="x"), kvclient.InvalidRequest),
        (lambda kv: kv.incr("n", colour="red"), TypeError),
    ],
)
def test_a_call_that_the_client_rejects_gets_no_fault(call, error):
    async def program(kv):
        for _ in range(6):
            with pytest.raises(error):
                await call(kv)

    assert run(program) == []


def test_the_calls_that_take_an_operation_id_are_declared():
    taking = {name for name in CALLS if "operation_id" in signature(getattr(kvclient.Store, name)).parameters}
    declared = {name for name, kind in CALLS.items() if kind.takes_operation_id}
    assert declared == taking, "edit CALLS in kvclient/call_kinds.py"


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_every_call_meets_the_faults_of_its_declaration_and_raises_only_the_clients_errors(name):
    met = set()

    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency="strong") as kv, sim.chaos(kinds="calls"):
            for _ in range(8):
                for key in ("k", "n", "left", "right", every_call.KEYS[0]):
                    await kvclient.Store.put(kv, key, 0)  # bypasses the injector
                with suppress(KvError, TimeoutError):
                    async with asyncio.timeout(1 if name.startswith("watch") else None):
                        await every_call.CALLS[name](kv)
        met.update(kinds_of(sim.faults._log.all_injections()))

    config = local(1)
    sets = replace(config.stores["default"], name="sets", type="set")
    Simulator(replace(config, stores={**config.stores, "sets": sets}))(scenario, seeds=[0], timeout=3600)
    if CALLS[name].shape is not Shape.STEPS:
        assert met >= (OF_WRITES if CALLS[name].writes else {"refusal"})


def test_a_declared_write_without_an_operation_id_gets_every_fault_and_cannot_be_repeated(monkeypatch):
    async def reset(store, key):
        await store.put(key, 0, consistency="strong")

    monkeypatch.setattr(kvclient.Store, "reset", reset, raising=False)
    monkeypatch.setitem(CALLS, "reset", CallKind(Access.WRITE, Quorum.STRONG))
    unknown = []

    async def program(kv):
        for _ in range(6):
            try:
                await kv.reset("n")
            except OutcomeUnknown as error:
                unknown.append(error)
            except KvError:
                pass

    assert kinds_of(run(program)) == OF_WRITES
    assert {(error.operation_id, error.retryable) for error in unknown} == {("", False)}


@pytest.mark.parametrize("method", ["get", "get_many"])
def test_a_read_with_max_age_can_fail_only_if_it_misses_the_cache(method):
    async def read(kv, key):
        await (kv.get(key, max_age=3600) if method == "get" else kv.get_many(["warm", key], max_age=3600))

    async def misses(kv):
        await retried(lambda: read(kv, "warm"))
        for number in range(100):
            with suppress(KvError):
                await read(kv, f"cold{number}")

    async def hits(kv):
        await retried(lambda: read(kv, "warm"))
        for _ in range(100):
            await kv.get("warm", max_age=3600)
            await kv.get_many(["warm"], max_age=3600)

    assert kinds_of(run(misses)) == {"delay", "refusal"}
    assert len({each.site for each in run(hits)}) <= 1, "only the first read, which fills the cache, may get a fault"
