"""What `kvnode.History` says about whole programs: their races, transactions and locks, and the cost of faults."""

import asyncio
import html
import inspect
import pickle
import re
from contextlib import asynccontextmanager, suppress

import pytest

import kvclient
import kvnode
from kvclient.wire.integers import operand_pack
from kvnode.config import local
from kvnode.testing.checker.ordering import Ordering
from kvnode.testing.history.recording import callers
from kvnode.testing.history.recording.records import Origin
from kvnode.testing.simulated import Simulator


def history_of(program, nodes=1, *, lazy=False):
    """Run `program(sim, ada, bob)` with two strongly consistent clients."""

    async def scenario(sim):
        async with (
            kvclient.connect(sim.address, consistency="strong", timeout=1, lazy=lazy) as ada,
            kvclient.connect(sim.address, consistency="strong", timeout=1, lazy=lazy) as bob,
        ):
            await program(sim, ada, bob)

    with kvnode.History() as history:
        Simulator(local(nodes))(scenario, seeds=1)
    return history


async def in_the_background(work):
    """Run `work` to its end without awaiting it, which would make its calls those of this task."""
    task = asyncio.create_task(work)
    while not task.done():
        await asyncio.sleep(0.1)
    task.result()


def lines_in(text):
    """Return the source of the lines of this file that `text` names."""
    source = inspect.getsource(inspect.getmodule(lines_in)).splitlines()
    return [source[int(number) - 1].strip() for number in re.findall(r"test_history_programs.py:(\d+)", text)]


# -- lost updates


async def gathered_get(kv, meanwhile):
    await asyncio.gather(kv.get("cart"), kv.get("prices"))
    await meanwhile()
    await kv.put("cart", "late")


async def gathered_get_and_put(kv, meanwhile):
    await asyncio.gather(kv.get("cart"), kv.get("prices"))
    await meanwhile()
    await asyncio.gather(kv.put("cart", "late"), kv.incr("changes"))


async def get_with_a_timeout_and_put_in_a_group(kv, meanwhile):
    await asyncio.wait_for(kv.get("cart"), 5)
    await meanwhile()
    async with asyncio.TaskGroup() as group:
        group.create_task(kv.put("cart", "late"))


async def snapshot_and_transact(kv, meanwhile):
    await kv.snapshot(["cart", "prices"])
    await meanwhile()
    await kv.transact("cart", kvclient.Put("late"))


async def exists_and_put(kv, meanwhile):
    await kv.delete("cart")
    await kv.exists("cart")
    await meanwhile()
    await kv.put("cart", "late")


async def get_and_delete(kv, meanwhile):
    await kv.get("cart")
    await meanwhile()
    await kv.delete("cart")


def racing(race, **options):
    async def program(sim, ada, bob):
        await ada.put("cart", "first")
        await race(ada, lambda: asyncio.create_task(bob.update("cart", lambda _: "lost")))

    return history_of(program, **options)


@pytest.mark.parametrize(
    "race",
    [
        gathered_get,
        gathered_get_and_put,
        get_with_a_timeout_and_put_in_a_group,
        snapshot_and_transact,
        exists_and_put,
        get_and_delete,
    ],
)
def test_any_read_and_a_later_unconditional_change_lose_the_write_between(race):
    [text] = racing(race).check().lost_updates
    assert 'update of "lost"' in text


@pytest.mark.parametrize("lazy", [False, True])
def test_a_finding_names_the_lines_of_its_calls_also_across_gather(lazy):
    [text] = racing(gathered_get_and_put, lazy=lazy).check().lost_updates
    assert lines_in(text)[-2:] == [
        'await asyncio.gather(kv.get("cart"), kv.get("prices"))',
        'await asyncio.gather(kv.put("cart", "late"), kv.incr("changes"))',
    ]


def test_a_write_is_not_paired_with_the_read_of_another_task():
    async def program(sim, ada, bob):
        async def write_blindly():
            await asyncio.sleep(0.1)
            await bob.put("cart", 1)
            await asyncio.sleep(0.1)

        async def write_later():
            await asyncio.sleep(0.2)
            await ada.put("cart", 2)

        await asyncio.gather(ada.get("cart"), write_blindly(), write_later())

    assert history_of(program).check().lost_updates == []


def test_a_delete_after_a_read_is_listed_as_possible_and_fails_no_test():
    report = racing(get_and_delete).check()
    report.assert_passed(allow_anomalies=False)
    assert "Possible lost update" in report.lost_updates[0]
    assert "0 lost updates (and 1 possible one)" in str(report)


def test_a_read_and_a_write_on_two_clients_are_paired():
    async def program(sim, reader, writer):
        async def add_one(delay_s):
            item = await reader.get("builds")
            await asyncio.sleep(delay_s)
            await writer.put("builds", item.value + 1)

        await writer.put("builds", 0)
        await asyncio.gather(add_one(0.1), add_one(0.2))

    with pytest.raises(AssertionError, match="1 lost update"):
        history_of(program).check().assert_passed(allow_anomalies=False)


@pytest.mark.parametrize(
    ("poller", "work", "value", "is_possible"),
    [
        ("observer", "incr", 0, True),
        ("observer", "incr", 1, True),
        ("observer", "put", 0, True),
        ("observer", "put", 1, False),
        ("app", "incr", 0, False),
    ],
)
def test_a_reset_after_another_clients_poll_is_only_a_possible_loss(poller, work, value, is_possible):
    async def program(sim, app, observer):
        await app.put("done", 0)
        await {"app": app, "observer": observer}[poller].get("done")
        await in_the_background(getattr(app, work)("done", 5))
        await app.put("done", value)

    [text] = history_of(program).check().lost_updates
    assert ("Possible lost update" in text) == is_possible


def test_a_caller_that_writes_through_two_clients_and_observes_through_a_third_loses_nothing():
    async def program(sim, ada, bob):
        async with kvclient.connect(sim.address) as observer:
            for price, writer in enumerate((ada, ada, bob)):
                await writer.put("tea", price)
                await observer.get("tea", max_age=60)

    assert history_of(program).check().lost_updates == []


def test_a_writer_that_observes_its_key_through_a_stale_client_loses_nothing():
    async def program(sim, reader, writer):
        for price in range(3):
            await writer.put("tea", price)
            await reader.get("tea", consistency="eventual", max_age=60)

    report = history_of(program).check()
    assert len(report.stale_reads) == 2
    assert report.lost_updates == []


@pytest.mark.parametrize(
    ("requests", "races"),
    [
        ("get get put put", 1),
        ("get incr put", 1),
        ("get put get put", 0),
        ("get get put get put", 0),
        ("get put put", 0),
        ("get create put", 0),
    ],
)
def test_a_race_of_anonymous_callers_is_possible(monkeypatch, requests, races):
    async def program(sim, gateway, _):
        for number, method in enumerate(requests.split()):
            if method in ("put", "create"):
                await gateway.put("n", number, create=method == "create")
            else:
                await getattr(gateway, method)("n")

    monkeypatch.setattr(callers, "origin", lambda: Origin((1,), "a request", is_anonymous=True))
    report = history_of(program).check()
    assert len(report.lost_updates) == races
    report.assert_passed(allow_anomalies=False)


def test_a_frequent_race_is_shown_once_and_hides_no_other(tmp_path):
    async def program(sim, ada, bob):
        for key in ["views"] * 59 + ["likes"]:
            await ada.get(key)
            await bob.incr(key)
            await ada.put(key, 0)
        await ada.get("balance")
        await bob.incr("balance")
        await ada.put("balance", 0)

    report = history_of(program).check()
    report.write_html(tmp_path / "page.html")
    assert len(report.lost_updates) == 61
    for text in (" ".join(str(report).split()), html.unescape((tmp_path / "page.html").read_text())):
        assert re.findall(r"(?:- Key|: key) '(\w+)'", text) == ["views", "balance"]
        assert "The same lines have 59 more, on 'views', 'likes'." in text


def test_a_store_or_a_prefix_can_be_exempt():
    history = racing(get_and_delete)
    exemptions = ("default", "default/ca", "default/carts", "def", "cart")
    assert [len(history.check(exempt=[each]).lost_updates) for each in exemptions] == [0, 0, 1, 1, 1]


def test_a_page_with_lost_updates_is_private_and_does_not_begin_with_passed(tmp_path):
    report, path = racing(gathered_get).check(), tmp_path / "page.html"
    path.touch(0o644)
    report.write_html(path)
    assert str(report).startswith("The chosen levels let through 0 stale reads and 1 lost update.\nPassed")
    assert '<p class="headline unknown">The chosen levels' in path.read_text()
    assert path.stat().st_mode & 0o777 == 0o600


def test_keys_and_values_stay_text(tmp_path):
    key, value = "<u>\x1b[2J\u202e", '"><u>\u202e'

    async def program(sim, ada, bob):
        await ada.get(key)
        await bob.put(key, value)
        await ada.put(key, pickle.dumps(value))

    report = history_of(program).check()
    report.write_html(tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert "&lt;u&gt;" in page
    assert not re.search("<u>|[\x1b\u202e]", page)
    assert not re.search("[\x1b\u202e]", str(report))


class Trap:
    def __reduce__(self):
        return pytest.fail, ("it was unpickled",)


def test_a_pickle_is_described_without_being_loaded():
    async def program(sim, ada, bob):
        await ada.get("cart")
        await bob.put("cart", pickle.dumps({"tea": 2, "trap": Trap()}))
        await ada.put("cart", b"\x80\x04 is no pickle")

    [text] = history_of(program).check().lost_updates
    assert "put of a pickle with 'tea', 2, 'trap'" in text


# -- evidence


def test_a_history_in_which_every_call_failed_does_not_pass():
    async def program(sim, ada, bob):
        sim.faults.kill("n1")
        with suppress(kvclient.KvError):
            await ada.get("stock")

    report = history_of(program).check()
    assert report.verdict == "incomplete"
    report.assert_passed(allow_unchecked=["no_evidence"])


@pytest.mark.slow
def test_a_burst_of_increments_takes_a_few_steps_for_each(monkeypatch):
    async def program(sim, ada, bob):
        await asyncio.gather(*(kv.incr("orders") for kv in [ada, bob] * 50))
        await ada.get("orders")

    changes, change = [], Ordering._set
    monkeypatch.setattr(Ordering, "_set", lambda *arguments: changes.append(change(*arguments)))
    history_of(program).check().assert_passed()
    assert len(changes) < 20 * 100


def test_a_contradiction_is_no_violation_if_a_writer_is_not_recorded():
    history = kvnode.History()

    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency="strong") as kv, kvclient.connect(sim.address) as other:
            await history.record(kv).put_many({"job": 1, "log": 1})
            await other.pop("job")
            await other.put("log", 2)
            await kv.get_many(["job", "log"])

    Simulator(local(1))(scenario, seeds=1)
    report = history.check()
    assert report.verdict == "incomplete"
    assert "The calls on 'job' contradict a guarantee" in report.unchecked[-1]


def verdict_beside(before, during, *, is_recorded_later=False):
    """Return the verdict on a put and a read, beside the calls of a client that is not recorded."""
    history = kvnode.History()

    async def scenario(sim):
        connecting = kvclient.connect(sim.address, consistency="strong")
        async with await connecting as kv, await connecting as other:
            await before(other)
            await history.record(kv).put("n", 1)
            await during(other)
            if is_recorded_later:
                history.record(other)
            await kv.incr("n")

    Simulator(local(1))(scenario, seeds=1)
    return history.check().verdict


@pytest.mark.parametrize("is_recorded_later", [False, True])
@pytest.mark.parametrize("write", [lambda kv: kv.delete("n"), lambda kv: kv.incr("n"), lambda kv: kv.put("n", 7)])
def test_a_write_that_no_result_shows_is_no_violation(write, is_recorded_later):
    assert verdict_beside(lambda kv: kv.get("n"), write, is_recorded_later=is_recorded_later) == "incomplete"


def test_a_client_that_the_test_has_left_out_may_write_other_keys():
    assert verdict_beside(lambda kv: kv.get("n"), lambda kv: kv.put("m", 1)) == "passed"


@pytest.mark.patches
def test_a_client_that_only_prepares_the_keys_and_reads_hides_no_violation(monkeypatch):
    monkeypatch.setattr("kvclient.ops.updates.add.make_operand", lambda *_, **__: operand_pack(2, 0))
    assert verdict_beside(lambda kv: kv.put("n", 0), lambda kv: kv.get("n")) == "violated"


def test_a_block_names_another_cluster_and_leaves_it_unrecorded():
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            await kv.incr("n")

    with kvnode.History() as history:
        Simulator(local(1))(scenario, seeds=2)
    report = history.check()
    assert "Checked 1 call on 1 key." in str(report)
    assert "another cluster, which is not recorded: n1.simulation.invalid" in report.unchecked[0]


# -- transactions and locks


async def transfer(kv):
    async def move(tx):
        ada, bob = await tx.get("ada"), await tx.get("bob")
        tx.put("ada", (ada.value if ada else 100) - 10)
        tx.put("bob", (bob.value if bob else 0) + 10)

    await kv.atomically(move)
    await kv.snapshot(["ada", "bob"])


async def job(kv):
    async with kv.lock("runner", ttl=5) as lease:
        await asyncio.sleep(3)
        await kv.transact("report", kvclient.Put(lease.token), lease=lease)


@pytest.mark.parametrize("work", [transfer, job])
def test_transactions_and_locks_pass(work):
    history = history_of(lambda sim, ada, bob: asyncio.gather(work(ada), work(bob)))
    history.check().assert_passed(allow_anomalies=False)


async def copy(tx):
    tx.put("done", (await tx.get("todo")).value)
    tx.delete("todo")


@pytest.mark.parametrize("order", [("todo", "done"), ("done", "todo")])
def test_a_snapshot_that_finds_a_moved_value_twice_or_never_is_a_violation(monkeypatch, order):
    """Each read alone is correct, because the faulty snapshot overlaps the whole transaction."""

    async def program(sim, ada, bob):
        async def read_across_the_move(tx):
            await tx.get(order[0])
            await bob.atomically(copy)
            await tx.get(order[1])

        await ada.put("todo", "mail")
        await ada.atomically(read_across_the_move)

    monkeypatch.setattr(
        "kvclient.ops.transactions.atomically.TxnRetryLoop._validate_reads", lambda _: asyncio.sleep(0, True)
    )
    [text] = history_of(program).check().violations
    assert "Transactions and snapshots are atomic" in text


@pytest.mark.patches
@pytest.mark.parametrize(("is_atomic", "verdict"), [(True, "passed"), (False, "violated")])
def test_a_transaction_without_a_reply_is_applied_to_all_keys_or_to_none(monkeypatch, is_atomic, verdict):
    run = kvclient.ops.transactions.transact.run

    async def lose_the_reply(context, seen, parts, *rest, **options):
        await run(context, seen, parts if is_atomic else parts[:1], *rest, **options)
        raise kvclient.OutcomeUnknown("the reply was lost")

    async def program(sim, ada, bob):
        await ada.put_many({"a": 1, "b": 1})
        with suppress(kvclient.OutcomeUnknown):
            await ada.transact({"a": kvclient.Put(2), "b": kvclient.Put(2)})
        await bob.get("a")
        await bob.get("b")

    monkeypatch.setattr("kvclient.ops.transactions.transact.run", lose_the_reply)
    assert history_of(program).check().verdict == verdict


def test_a_commit_under_a_lease_that_has_a_successor_is_a_violation(monkeypatch):
    async def program(sim, ada, bob):
        async with ada.lock("runner", ttl=5) as lease:
            pass
        async with bob.lock("runner", ttl=5):
            await ada.transact("report", kvclient.Put(1), lease=lease)

    monkeypatch.setattr("kvclient.store.transactions.TransactionCalls._condition", lambda *_: None)
    [text] = history_of(program).check().violations
    assert "client 2 acquired the lock 'runner' (token 2" in text


@asynccontextmanager
async def losing(kv, ttl):
    """Hold a lock that the block loses without noticing."""
    with pytest.raises(kvclient.LockLost):
        async with kv.lock("runner", ttl=ttl) as lease:
            yield lease


def test_breaking_a_lock_is_no_violation():
    async def program(sim, ada, bob):
        async with losing(ada, ttl=5):
            await bob.delete("runner")
            async with bob.lock("runner", ttl=5):
                await asyncio.sleep(0.1)

    history_of(program).check().assert_passed()


def test_a_holder_that_writes_after_losing_its_lock_is_listed():
    async def program(sim, ada, bob):
        with pytest.raises(kvclient.LockLost):  # noqa: PT012
            async with ada.lock("runner", ttl=1):
                await ada.put("report", "in time")
                sim.faults.pause("n1")
                await asyncio.sleep(1.5)
                sim.faults.heal()
                await ada.put("report", "too late")
        await ada.put("report", "outside")

    report = history_of(program).check()
    [text] = report.unfenced_writes
    assert lines_in(text) == ['await ada.put("report", "too late")', 'async with ada.lock("runner", ttl=1):']
    report.assert_passed()
    with pytest.raises(AssertionError, match="1 unfenced write"):
        report.assert_passed(allow_anomalies=False)


async def check_one_key_and_put_another(tx):
    await tx.get("token")
    tx.put("report", "done")


@pytest.mark.parametrize(
    ("write", "unfenced"),
    [
        (lambda kv, _: kv.update("token", lambda token: token + 1), 0),
        (lambda kv, etag: kv.put("token", 1, etag=etag), 0),
        (lambda kv, _: kv.atomically(check_one_key_and_put_another), 0),
        (lambda kv, _: kv.transact({"token": kvclient.Put(1), "report": kvclient.Put("done")}), 1),
        (lambda kv, _: kv.incr("token", create=False), 1),
    ],
)
def test_a_late_write_is_unfenced_only_if_it_cannot_have_checked_a_token(write, unfenced):
    async def program(sim, ada, bob):
        stored = await ada.put("token", 0)
        async with losing(ada, ttl=1):
            sim.faults.pause("n1")
            await asyncio.sleep(1.5)
            sim.faults.heal()
            await write(ada, stored.etag)

    assert len(history_of(program).check().unfenced_writes) == unfenced


async def overwrite(tx):
    await tx.get("report")
    tx.put("report", "outdated")


async def keep(tx):
    tx.put("report", (await tx.get("report")).value)


async def remove(tx):
    await tx.get("report")
    tx.delete("report")


async def lose_the_lock(sim):
    sim.faults.pause("n1")
    await asyncio.sleep(1.5)
    sim.faults.heal()


async def put_as_holder(kv, lock="runner"):
    async with kv.lock(lock, ttl=5):
        await kv.put("report", "current")


async def put_with_the_lease_in_another_task(kv):
    async with kv.lock("runner", ttl=5) as lease:
        await in_the_background(kv.transact("report", kvclient.Put("current"), lease=lease))


async def delete_as_holder(kv):
    async with kv.lock("runner", ttl=5):
        await kv.delete("report")


async def put_as_holder_and_afterwards(kv):
    await put_as_holder(kv)
    await kv.put("report", "edited")


@pytest.mark.parametrize(
    ("meanwhile", "write", "unfenced"),
    [
        (put_as_holder, lambda kv: kv.atomically(overwrite), 1),
        (put_as_holder, lambda kv: kv.atomically(remove), 1),
        (put_as_holder, lambda kv: kv.atomically(check_one_key_and_put_another), 1),
        (put_as_holder, lambda kv: kv.update("report", lambda _: "outdated"), 1),
        (put_with_the_lease_in_another_task, lambda kv: kv.atomically(overwrite), 1),
        (delete_as_holder, lambda kv: kv.atomically(overwrite), 1),
        (put_as_holder_and_afterwards, lambda kv: kv.atomically(keep), 0),
        (put_as_holder_and_afterwards, lambda kv: kv.update("report", lambda old: old), 0),
        (put_as_holder, lambda kv: kv.update("summary", lambda _: "late"), 0),
        (lambda kv: put_as_holder(kv, lock="another"), lambda kv: kv.atomically(overwrite), 0),
        (lambda kv: kv.put("report", "edited"), lambda kv: kv.atomically(overwrite), 0),
    ],
)
def test_a_late_conditional_write_is_unfenced_if_it_overwrites_a_later_holder(meanwhile, write, unfenced):
    async def program(sim, ada, bob):
        await put_as_holder(bob)
        async with losing(ada, ttl=1):
            await lose_the_lock(sim)
            await in_the_background(meanwhile(bob))
            await write(ada)
        await put_as_holder(bob)

    assert len(history_of(program).check().unfenced_writes) == unfenced


def test_a_rejection_that_is_noted_in_a_later_holders_key_is_listed_with_a_remedy():
    async def program(sim, ada, bob):
        async with losing(ada, ttl=1):
            await lose_the_lock(sim)
            await in_the_background(put_as_holder(bob))
            await ada.update("report", lambda old: f"{old}, 1 rejected")

    history = history_of(program)
    [text] = history.check().unfenced_writes
    assert "or exempt this one" in text
    history.check(exempt=["default/report"]).assert_passed(allow_anomalies=False)


def count_the_rejection(report, token):
    if report["token"] > token:
        return {**report, "count": report["count"] + 1}
    return {**report, "token": token}


def count_the_job_again(report, token):
    return {"token": max(report["token"], token), "count": report["count"] + 1}


def test_a_counted_rejection_and_a_job_that_is_counted_twice_have_the_same_history():
    def calls_with(change):
        async def program(sim, ada, bob):
            async with losing(ada, ttl=1) as former:
                await lose_the_lock(sim)
                async with bob.lock("runner", ttl=5) as current:
                    await bob.put("report", {"token": current.token, "count": 1})
                await ada.update("report", lambda report: change(report, former.token))

        report = history_of(program).check()
        assert len(report.unfenced_writes) == 1
        entries = report._results.recording.entries
        return [(each.call_ns, each.client, each.name, each.method, each.saw, each.value) for each in entries]

    assert calls_with(count_the_rejection) == calls_with(count_the_job_again)


def test_a_rejection_that_is_noted_in_a_key_of_its_own_is_not_listed():
    async def note_rejection(tx):
        await tx.get("report")
        tx.put("rejections", 1)

    async def program(sim, ada, bob):
        async with losing(ada, ttl=1):
            await lose_the_lock(sim)
            await in_the_background(put_as_holder(bob))
            await ada.atomically(note_rejection)

    assert history_of(program).check().unfenced_writes == []


def test_a_late_update_that_begins_first_but_is_applied_after_a_later_holders_write_is_unfenced():
    async def program(sim, ada, bob):
        await bob.put("report", "first")
        async with losing(ada, ttl=1):
            await lose_the_lock(sim)
            async with bob.lock("runner", ttl=5):
                etag = (await bob.get("report")).etag
                await asyncio.gather(ada.update("report", lambda _: "late"), bob.put("report", "current", etag=etag))

    assert len(history_of(program).check().unfenced_writes) == 1


@pytest.mark.parametrize(("last", "unfenced"), [("ada", 1), ("bob", 0)])
def test_two_holders_in_one_task_are_told_apart_by_their_clients(last, unfenced):
    async def program(sim, ada, bob):
        async with losing(ada, ttl=1):
            await lose_the_lock(sim)
            async with bob.lock("runner", ttl=5):
                await bob.update("report", lambda _: "current")
                await {"ada": ada, "bob": bob}[last].atomically(overwrite)

    assert len(history_of(program).check().unfenced_writes) == unfenced


# -- the cost of faults


def test_an_outage_has_one_row_and_one_labelled_band(tmp_path):
    async def program(sim, ada, bob):
        sim.faults.pause("n2")
        sim.faults.kill("n2", "n1")
        with suppress(kvclient.KvError):
            await ada.get("stock")

    report = history_of(program, nodes=2).check()
    report.write_html(tmp_path / "page.html")
    _, _, row = str(report).split("\n\n")[1].splitlines()
    name, _, _, calls, *_ = re.split(r"  +", row)
    assert name == "n2 paused; n1, n2 down"
    assert calls == "1"
    assert re.findall(r'<text class="label".*?>(.*?)<', (tmp_path / "page.html").read_text()) == [f"1. {name}"]
    assert [each["fault"] for each in report._as_json()["faults"]] == ["n2 paused", "n2 down", "n1 down"]


def test_each_fault_has_a_row_beside_the_healthy_time():
    async def program(sim, ada, bob):
        await ada.put("stock", 1)
        sim.faults.hold_answers("n1")
        await asyncio.gather(ada.get("stock"), bob.incr("stock"), return_exceptions=True)
        sim.faults.heal()
        sim.faults.slow("n1", delay=1)
        sim.faults.heal()

    headings, *rows = (re.split(r"  +", line) for line in str(history_of(program).check()).splitlines()[4:8])
    assert headings == ["fault", "from", "for", "calls", "unknown outcomes", "max wait", "errors"]
    assert [(row[0], row[-4], row[-3], row[-1]) for row in rows] == [
        ("no fault", "1", "0", "none"),
        ("n1 unable to reply", "2", "1", "1 DeadlineExceeded, 1 OutcomeUnknown"),
        ("n1 slowed by 1 s", "0", "0", "none"),
    ]
    assert 1 <= float(rows[1][-2].removesuffix(" s")) < 2


def test_the_table_lists_every_call_that_the_summary_counts_as_failed():
    async def program(sim, ada, bob):
        await ada.put("stock", 1)
        sim.faults.hold_answers("n1")
        cancelled = (asyncio.wait_for(call, 0.1) for call in (ada.get("stock"), ada.incr("stock")))
        await asyncio.gather(bob.get("stock"), *cancelled, return_exceptions=True)
        sim.faults.heal()

    text = str(history_of(program).check())
    assert "; 3 failed or had no answer." in text
    assert re.search(r"unable to reply .*  2 without an answer, 1 DeadlineExceeded\n?", text), text


@pytest.mark.slow
def test_a_pop_that_discards_a_computation_is_recorded_as_a_delete_too():
    async def program(sim, ada, bob):
        async def build():
            assert await bob.pop("page") is None
            return "outdated"

        await ada.get_or_compute("page", build)
        assert await bob.pop("other") is None

    history = history_of(program)
    history.check().assert_passed(allow_anomalies=False)
    assert [entry.method for entry in history._ended.entries if entry.f == "delete"] == ["pop"]
