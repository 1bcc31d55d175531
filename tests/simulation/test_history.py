"""What `kvnode.History` records of an asyncio program, and what its report says."""

import asyncio
import random
import re
from dataclasses import dataclass, replace
from functools import partial

import pytest

import kvclient
import kvnode
from kvclient.call_kinds import CALLS
from kvnode.config import local
from kvnode.testing.checker.check import check_history
from kvnode.testing.checker.ordering import Ordering, Verdict
from kvnode.testing.history.recording.calls import ONE_KEY, OTHERS
from kvnode.testing.simulated import Simulator


def report_of(program, config=None, **options):
    """Run `program(sim, kv, unrecorded, history)`, by default on one node."""
    history = kvnode.History(**options)

    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv, kvclient.connect(sim.address) as other:
            await program(sim, history.record(kv), other, history)

    Simulator(config or local(1))(scenario, seeds=1)
    return history.check()


async def count_to_ten(sim, kv, other, history):
    await asyncio.gather(*(kv.incr("n") for _ in range(10)))


def test_every_call_of_a_store_is_recorded_or_counted():
    through_the_hook = {"get_many", "put_many", "delete_many", "lock", "atomically", "snapshot", "get_or_compute"}
    assert set(CALLS) - {"explain"} == {*ONE_KEY, *OTHERS, *through_the_hook}, (
        "edit kvnode/testing/history/recording/calls.py"
    )


def test_earlier_and_later_handles_sessions_batches_and_lazy_clients_are_recorded():
    async def program(sim, kv, other, history):
        earlier = other.store("carts")
        assert history.record(history.record(other)) is other
        await earlier.put(key="a", value=1)
        await kv.session().store("carts").put_many({"a": 2, "b": 2})
        async with history.record(kvclient.connect(sim.address, lazy=True)) as lazy:
            await lazy.get("a")

    assert "Checked 4 calls on 3 keys." in str(report_of(program))


def test_existing_keys_repeated_values_and_models_raise_no_alarm():
    @dataclass
    class Cart:
        products: list[str]

    async def program(sim, kv, other, history):
        items = await other.put_many(dict.fromkeys("abcdefg", 5), ttl=2)
        await kv.incr("a")
        await kv.put("b", 5, etag=items["b"].etag)
        await kv.touch("c", 1)
        await kv.exists("d")
        await kv.put("e", 5, ttl="keep")
        await kv.put_many({"f": 5}, create=True, raise_errors=False)
        await asyncio.gather(*(kv.update("g", lambda value: 5) for _ in range(3)))
        for products in (["tea"] * 30, [], ["tea"] * 30):
            await kv.store("default", model=Cart).put("cart", Cart(products))
            await kv.get("cart")
        await asyncio.sleep(3)
        await kv.get_many(list(items), consistency="strong")

    report_of(program).assert_passed(allow_anomalies=False)


def test_a_retry_under_the_same_operation_id_is_one_write():
    async def program(sim, kv, other, history):
        await kv.put("n", 0, create=True)
        operation_id = kv.new_operation_id()
        for _ in range(2):
            await kv.incr("n", operation_id=operation_id)

    report_of(program).assert_passed()


def test_an_update_under_an_operation_id_leaves_only_itself_unchecked():
    async def program(sim, kv, other, history):
        await kv.put("n", 0, create=True)
        await kv.store("default", model=int).update("n", lambda n: n + 1, operation_id=kv.new_operation_id())
        await kv.incr("n")

    report = report_of(program)
    assert report.verdict == "incomplete"
    assert report.unchecked == ["1 call: the result of an update with operation_id= is not checked."]


@pytest.mark.slow
def test_a_counter_that_repeats_its_values_needs_no_extra_budget(monkeypatch):
    async def work(kv):
        for _ in range(100):
            await kv.incr("n", random.choice((1, -1)))
            await kv.get("n")

    async def program(sim, kv, other, history):
        await asyncio.gather(*(work(kv) for _ in range(4)))

    monkeypatch.setattr("kvnode.testing.history.checking.check.check_history", partial(check_history, steps_max=0))
    report_of(program).assert_passed()


def test_a_cancelled_write_may_take_effect():
    async def program(sim, kv, other, history):
        await kv.put("a", 0, create=True)
        sim.faults.hold_answers("n1")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(kv.put("a", 1, consistency="strong"), 0.1)
        sim.faults.heal()
        assert (await kv.get("a")).value == 1

    report_of(program).assert_passed(allow_anomalies=False)


def test_invalid_calls_raise_their_usual_errors():
    async def program(sim, kv, other, history):
        for call in (
            kv.get(1),
            kv.put("a", {1}),
            kv.get("a", r=9),
            kv.incr("a", "b"),
            kv.transact([1]),
            kv.get("a", timeout=0),
        ):
            with pytest.raises(kvclient.InvalidRequest):
                await call
        with pytest.raises(TypeError, match="colour"):
            await kv.get("a", colour=1)

    assert report_of(program).violations == []


async def put_on_one_side(sim, kv, other, history):
    """Put 2 over 1 on n1 alone, and leave the program with the other nodes."""
    await kv.put("tea", 1, w=3)
    sim.faults.kill("n2", "n3")
    await history.record(other).put("tea", 2, w=1)
    sim.faults.kill("n1")
    sim.faults.restart("n2", "n3")
    await asyncio.sleep(2)


@pytest.mark.slow
def test_a_stale_read_is_reported_with_its_calls_faults_and_remedy():
    async def program(sim, kv, other, history):
        sim.faults.slow("n2", delay=0.001)
        sim.faults.heal()
        await put_on_one_side(sim, kv, other, history)
        await kv.get("tea", r=1)

    report = report_of(program, local(3))
    assert [
        re.sub(r"\d\.\d{3} s", "T", re.sub(r"\S*test_history.py:\d+", "LINE", text)) for text in report.stale_reads
    ] == [
        "Key 'tea': Client 1's get (r=1, LINE) returned 1 at T, although client 2's put of 2 (w=1, LINE) was"
        " acknowledged at T. Faults: n2 down from T to T, n3 down from T to T, n1 down from T on."
        ' To prevent it, use w=2 and r=2, or consistency="quorum".'
    ]
    report.assert_passed()
    with pytest.raises(AssertionError, match="1 stale read and 0 lost updates"):
        report.assert_passed(allow_anomalies=False)


@pytest.mark.slow
def test_an_eventual_read_that_misses_a_default_put_is_stale_and_needs_only_a_quorum_read():
    async def program(sim, kv, other, history):
        await kv.put("tea", 1, w=3)
        sim.faults.kill("n3")
        await history.record(other).put("tea", 2)
        sim.faults.kill("n1", "n2")
        sim.faults.restart("n3")
        await asyncio.sleep(2)
        await kv.get("tea", r=1)

    report = report_of(program, local(3))
    report.assert_passed()
    [text] = report.stale_reads
    assert text.endswith('To prevent it, read with consistency="quorum".'), text


@pytest.mark.slow
def test_an_increment_that_misses_a_put_is_a_lost_update():
    async def program(sim, kv, other, history):
        await put_on_one_side(sim, kv, other, history)
        await kv.incr("tea", 10)

    [text] = report_of(program, local(3)).lost_updates
    assert re.search("put of 2 .* but client 1's incr of 10 .* returned 11 .* write with w=2", text), text


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.slow
def test_a_put_that_loses_to_an_earlier_one_is_a_lost_update(is_read):
    async def program(sim, kv, other, history):
        sim.faults.kill("n1")
        await kv.put("tea", 1, consistency="strong")
        sim.faults.kill("n2", "n3")
        sim.faults.restart("n1")
        await asyncio.sleep(2)
        await history.record(other).put("tea", 2, w=1)
        sim.faults.heal()
        if is_read:
            await asyncio.sleep(2)
            await kv.get("tea", r=3)

    report = report_of(program, local(3))
    [text] = report.lost_updates
    assert re.search("put of 2 .* lost to an earlier value: client 1's put of 1", text), text
    assert report.stale_reads == []


@pytest.mark.parametrize(("tasks", "lost"), [(1, 0), (2, 3)])
def test_overlapping_gets_and_puts_lose_updates_at_any_level(tasks, lost):
    async def add_one(kv):
        item = await kv.get("n", consistency="strong")
        await kv.put("n", item.value + 1 if item else 1, consistency="strong")

    async def program(sim, kv, other, history):
        for _ in range(3):
            await asyncio.gather(*(add_one(kv) for _ in range(tasks)))

    assert ["only with update()" in text for text in report_of(program).lost_updates] == [True] * lost


def test_what_cannot_be_checked_is_named_and_does_not_pass():
    async def program(sim, kv, other, history):
        await kv.put("shared", 1)
        await other.put("shared", 2)
        await kv.get("shared")
        await kv.store("counters").incr("views")
        async with kv.keep_alive("leader", 1, ttl=5):
            await kv.count()

    report = report_of(program)
    names = ("2 calls on 1 key ('shared')", "1 call on 1 key ('views' in", "'leader'", "count()")
    assert [name for name, text in zip(names, report.unchecked, strict=True) if name not in text] == []
    assert report.verdict == "incomplete"
    report.assert_passed(allow_unchecked=True)
    report.assert_passed(allow_unchecked=["unrecorded", "crdts", "keep_alive", "listings"])
    with pytest.raises(AssertionError, match="Incomplete"):
        report.assert_passed()
    with pytest.raises(AssertionError, match=r"\[unrecorded\]"):
        report.assert_passed(allow_unchecked=["crdts", "keep_alive", "listings"])
    with pytest.raises(ValueError, match="there is no reason 'scans'; the reasons are listings"):
        report.assert_passed(allow_unchecked=["scans"])


@pytest.mark.parametrize(("level", "listed"), [("strong", "unchecked"), ("eventual", "stale_reads")])
def test_an_earlier_value_does_not_vanish_unnoticed(level, listed):
    async def program(sim, kv, other, history):
        await other.put("a", 1)
        await kv.get("a", consistency=level)
        await other.delete("a")
        await kv.get("a", consistency=level)

    assert len(getattr(report_of(program), listed)) == 1


def test_a_power_cut_leaves_the_keys_of_an_unsynced_store_unchecked():
    async def program(sim, kv, other, history):
        await kv.put("a", 1)
        sim.faults.cut_power("n1")

    config = local(1)
    config = replace(config, stores={"default": replace(config.stores["default"], durability="os")})
    assert "power cut" in report_of(program, config).unchecked[0]


def test_an_empty_history_does_not_pass():
    assert not kvnode.History().check()


def test_a_full_history_says_so():
    report = report_of(count_to_ten, calls_max=4)
    assert report.unchecked[0] == "6 calls: the history was full after 4 calls; raise calls_max."
    assert report.verdict == "incomplete"


@pytest.mark.parametrize("writes", [1, 20])
def test_a_busy_key_is_checked_in_segments(monkeypatch, writes):
    async def work(kv):
        for number in range(20):
            if number < writes:
                await kv.incr("n")
            await kv.get("n")

    async def program(sim, kv, other, history):
        await asyncio.gather(*(work(kv) for _ in range(3)))

    monkeypatch.setattr("kvnode.testing.history.checking.check.KEY_CALLS_MAX", 20)
    report_of(program).assert_passed()


@pytest.mark.parametrize(("ttl", "verdict"), [(0.1, "passed"), (60, "unknown")])
def test_a_value_keeps_its_ttl_across_cuts(monkeypatch, ttl, verdict):
    async def program(sim, kv, other, history):
        await kv.put("a", 1, ttl=ttl, create=True)
        for _ in range(20):
            await kv.get("a")
        await asyncio.sleep(0.2)
        await other.delete("a")
        await kv.get("a", consistency="strong")

    monkeypatch.setattr("kvnode.testing.history.checking.check.KEY_CALLS_MAX", 10)
    assert report_of(program).verdict == verdict


@pytest.mark.parametrize("at", range(10, 16))
def test_no_cut_hides_an_extra_increment(monkeypatch, at):
    async def program(sim, kv, other, history):
        for number in range(25):
            await (other if number == at else kv).incr("n")

    monkeypatch.setattr("kvnode.testing.history.checking.check.KEY_CALLS_MAX", 10)
    assert report_of(program).verdict == "unknown"


def test_a_recorded_batch_is_sent_like_any_other(monkeypatch):
    async def program(sim, kv, other, history):
        await kv.put_many({"a": 1, "b": 1, "c": {"invalid"}}, raise_errors=False)
        await kv.delete_many(["a"])
        await kv.put_many({"a": 2, "b": 2}, create=True, raise_errors=False)
        await kv.get_many(["a", "b"], consistency="strong")

    monkeypatch.delattr("kvclient.store.batches.each")
    report = report_of(program)
    report.assert_passed(allow_anomalies=False)
    assert "Checked 7 calls on 2 keys." in str(report)


def test_batches_lose_updates_too():
    async def add_one(kv):
        items = await kv.get_many(["a", "b"])
        await kv.put_many({key: item.value + 1 for key, item in items.items()})

    async def program(sim, kv, other, history):
        await kv.put_many({"a": 0, "b": 0})
        await asyncio.gather(add_one(kv), add_one(kv))

    assert len(report_of(program).lost_updates) == 2


def test_an_exhausted_search_never_passes(monkeypatch):
    monkeypatch.setattr(Ordering, "search", lambda *_: Verdict.TOO_HARD)
    with pytest.raises(AssertionError, match="Unknown"):
        report_of(count_to_ten).assert_passed(allow_unchecked=True)


def test_a_history_stops_when_another_takes_over_a_client():
    async def program(sim, kv, other, history):
        await kv.put("a", 1)
        later = kvnode.History()
        await later.record(kv).delete("a")
        await history.record(other).get("a")
        later.check().assert_passed()

    assert report_of(program).unchecked == ["1 call: another History took over one of the clients."]


def test_a_history_refuses_a_second_cluster():
    history = kvnode.History()

    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            history.record(kv)

    with pytest.raises(ValueError, match="one for each cluster, test or seed"):
        Simulator(local(1))(scenario, seeds=2)


def test_wrong_arguments_are_refused():
    with pytest.raises(TypeError, match="takes a client, not LocalCluster"):
        kvnode.History().record(kvnode.LocalCluster())
    with pytest.raises(ValueError, match="calls_max"):
        kvnode.History(calls_max=0)


def test_keys_and_values_stay_text(tmp_path):
    text = "<img src=x>\x1b[2J\u202e"

    async def program(sim, kv, other, history):
        await kv.get(text, max_age=60)
        await history.record(other).put(text, text)
        await kv.get(text, max_age=60)
        await kv.store("counters").incr(text)

    report = report_of(program)
    report.write_html(tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert "max_age=0" in report.stale_reads[0]
    assert "<svg" in page
    assert "<img" not in page
    assert not {"\x1b", "\u202e"} & set(page + str(report))
