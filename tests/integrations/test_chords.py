"""Tests the chord protocol and the wait for results, with fixed schedules of workers in this process."""

from __future__ import annotations

import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from support.applications import WAIT_S, require, url_of
from support.real_clusters import RealCluster

import kvclient.sync
from kvclient import DeadlineExceeded, OutcomeUnknown, runtime

pytestmark = pytest.mark.extras


class Workers:
    """A worker's backend, and one that leaves a chord behind as release 0.3 does, with Celery's own protocol."""

    def __init__(self, url: str, **settings: Any) -> None:
        import celery
        from celery.backends.base import KeyValueStoreBackend

        from kvclient.integrations.celery import KvnodeBackend

        class OldBackend(KvnodeBackend):
            apply_chord = KeyValueStoreBackend._apply_chord_incr
            on_chord_part_return = KeyValueStoreBackend.on_chord_part_return

        self.app = celery.Celery(backend=url, broker="memory://", set_as_current=False)
        self.app.conf.update(result_backend_transport_options={"retry_policy": {"interval_max": 0}}, **settings)
        self.backends = {"new": self.app.backend, "old": OldBackend(self.app, url)}
        self.kv = kvclient.sync.connect(url, consistency="strong")
        self.sent: list[Any] = []
        self.app.send_task = lambda name, arguments, *_, **__: self.sent.append(arguments[0])

    def begin(self, shape: list[Any], by: str = "new", group: str = "") -> None:
        """Begin a chord whose header has a task for each name in `shape`, and a group for each list."""

        def result(each: Any) -> Any:
            if isinstance(each, list):
                return self.app.GroupResult(uuid.uuid4().hex, [result(inner) for inner in each])
            return self.result(each)

        self.group = group or uuid.uuid4().hex
        self.body = self.app.signature("body", task_id=self.result("body").id)
        self.backends[by].apply_chord((self.group, [result(each) for each in shape]), self.body)

    def result(self, name: str) -> Any:
        return self.app.AsyncResult(f"{self.group}-{name}")

    def finish(
        self, name: str, on: str = "new", value: Any = None, *, index: int = 0, is_ignored: bool = False
    ) -> None:
        from celery.app.task import Context

        request = Context(
            id=self.result(name).id, group=self.group, group_index=index, chord=self.body, ignore_result=is_ignored
        )
        if isinstance(value, Exception):
            self.backends[on].mark_as_failure(request.id, value, request=request)
        else:
            self.backends[on].mark_as_done(request.id, value or name, request)

    def chord_keys(self) -> list[Any]:
        return list(self.kv.scan(f"chord-unlock-{self.group}", complete=True))


@pytest.fixture
def new_workers(shared_cluster: RealCluster, monkeypatch: pytest.MonkeyPatch) -> Any:
    require("celery")
    monkeypatch.setattr("kvclient.integrations._chord.RECEIPT_S", 0)
    made: list[Workers] = []

    def create(**settings: Any) -> Workers:
        made.append(Workers(url_of(shared_cluster), **settings))
        return made[-1]

    yield create
    for each in made:
        each.kv.close()


@pytest.fixture
def workers(new_workers: Any) -> Workers:
    return new_workers()


def fail_once(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, method: str, part: str, error: BaseException, *, applies: bool
) -> None:
    """Make the next call of a client's method on a key with `part` raise `error`, after or instead of its effect."""
    real, errors = getattr(kvclient.sync.Store, method), [error]

    def call(store: Any, key: str, *arguments: Any, **options: Any) -> Any:
        if part not in key or not errors:
            return real(store, key, *arguments, **options)
        errors.clear()
        if applies and isinstance(error, OutcomeUnknown):
            error.operation_id = options["operation_id"] = str(workers.kv.new_operation_id())
        if applies:
            real(store, key, *arguments, **options)
        raise error

    monkeypatch.setattr(kvclient.sync.Store, method, call)


class Killed(BaseException):
    """Ends a worker's call as the death of its process would."""


@pytest.mark.parametrize(("producer", "finished"), [("new", ""), ("old", ""), ("old", "c"), ("old", "ca")])
def test_a_chord_completes_once_wherever_it_was_left(workers: Workers, producer: str, finished: str) -> None:
    workers.begin(["a", "b", "c"], producer)
    for name in "cab":
        assert not workers.sent
        workers.finish(name, producer if name in finished else "new")
    for name in "abc":
        workers.finish(name)
    assert workers.sent == [["a", "b", "c"]]


@pytest.mark.parametrize("producer", ["new", "old"])
def test_a_task_that_is_delivered_twice_counts_once(workers: Workers, producer: str) -> None:
    workers.begin(["a", "b"], producer)
    workers.finish("a")
    workers.finish("a", value="again")
    assert (workers.sent, workers.kv.get(f"chord-unlock-{workers.group}").value) == ([], 1)
    workers.finish("b")
    assert workers.sent == [["a", "b"]]


def test_a_worker_corrects_a_counter_that_was_left_too_high(workers: Workers) -> None:
    workers.begin(["a", "b", "c"], "old")
    for name, release in (("a", "old"), ("a", "old"), ("b", "new"), ("c", "new")):
        assert not workers.sent
        workers.finish(name, release)
    assert workers.sent == [["a", "b", "c"]]


@pytest.mark.parametrize("producer", ["new", "old"])
def test_nested_groups_keep_their_shape(workers: Workers, producer: str) -> None:
    workers.begin([["a", "b", "c"], "d"], producer)
    for name in "dabc":
        assert not workers.sent
        workers.finish(name)
    assert workers.sent == [[["a", "b", "c"], "d"]]


def test_concurrent_deliveries_send_the_body_once(workers: Workers) -> None:
    names = [f"task{number}" for number in range(20)]
    workers.begin(names)
    with ThreadPoolExecutor(6) as threads:
        list(threads.map(workers.finish, sorted(names * 3)))
    assert workers.sent == [names]


def test_ignored_added_and_repeated_tasks_take_part_and_nothing_remains(workers: Workers) -> None:
    workers.begin(["a", "a"])
    workers.app.backend.add_to_chord(workers.group, workers.result("added"))
    for name, index in (("a", 0), ("added", 0), ("a", 1)):
        assert not workers.sent
        workers.finish(name, index=index, is_ignored=True)
    assert workers.sent == [["a", "a", "added"]]
    assert [item.key.rpartition(".")[2] for item in workers.chord_keys()] in ([], ["1"])  # the second index's receipt


def test_adding_a_task_to_a_chord_that_has_ended_raises(workers: Workers) -> None:
    from celery.exceptions import ChordError

    workers.begin(["a"])
    workers.finish("a")
    with pytest.raises(ChordError, match="has ended or expired"):
        workers.app.backend.add_to_chord(workers.group, workers.result("added"))


def test_a_task_is_added_although_the_counter_is_unavailable(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    workers.begin(["a"])
    real = kvclient.sync.Store.incr

    def incr(store: Any, key: str, amount: int = 1, **options: Any) -> Any:
        if amount < 0:
            raise DeadlineExceeded("injected")
        return real(store, key, amount, **options)

    monkeypatch.setattr(kvclient.sync.Store, "incr", incr)
    workers.app.backend.add_to_chord(workers.group, workers.result("added"))
    workers.finish("a")
    workers.finish("added")
    assert workers.sent == [["a", "added"]]


def test_a_task_that_is_added_during_a_correction_lowers_the_counter_once(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    workers.begin(["a", "b", "c"])
    for _ in range(2):
        workers.finish("a", "old")
    real = kvclient.sync.Store.incr

    def incr(store: Any, key: str, amount: int = 1, **options: Any) -> Any:
        if amount < 0:
            workers.finish("b")  # reaches the threshold, and corrects the counter
        return real(store, key, amount, **options)

    monkeypatch.setattr(kvclient.sync.Store, "incr", incr)
    workers.app.backend.add_to_chord(workers.group, workers.result("added"))
    workers.finish("c")
    workers.finish("added")
    assert workers.sent == [["a", "b", "c", "added"]]


def test_a_frozen_chord_runs_again_after_it_has_ended(workers: Workers) -> None:
    for value in ("first", "second"):
        workers.begin(["a"], group="frozen")
        workers.finish("a", value=value)
    assert (workers.sent, workers.chord_keys()) == ([["first"], ["second"]], [])


def test_a_chord_needs_nothing_that_celery_5_5_lacks(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("chord_expires", "_chord_result_expires"):
        monkeypatch.delattr(f"celery.backends.base.BaseKeyValueStoreBackend.{name}", raising=False)
    monkeypatch.delattr("celery.app.amqp.AMQP._retry_publish", raising=False)
    workers.begin(["a", "b"])
    workers.finish("a")
    workers.finish("b")
    assert workers.sent == [["a", "b"]]


@pytest.mark.parametrize("when", ["before", "during"])
def test_a_saved_header_belongs_to_the_program(new_workers: Any, when: str) -> None:
    workers = new_workers(result_expires=100, result_chord_expires=1000)
    workers.group = uuid.uuid4().hex
    header = workers.app.GroupResult(workers.group, [workers.result("a")], app=workers.app)
    if when == "before":
        header.save()
    workers.begin(["a"], group=workers.group)
    if when == "during":
        header.save()
    saved = workers.kv.get(f"celery-taskset-meta-{workers.group}")
    for _ in range(2):
        workers.finish("a")
    assert workers.sent == [["a"]]
    assert workers.kv.get(saved.key) == saved
    assert saved.expires_at.timestamp() < time.time() + 500


def test_a_header_that_is_saved_while_its_chord_ends_is_kept(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    from kvclient.integrations._chord import Chord

    workers.begin(["a"])
    header = workers.app.GroupResult(workers.group, [workers.result("a")], app=workers.app)
    is_copy = Chord._is_copy

    def save_after_the_read(chord: Chord, group: Any) -> bool:
        monkeypatch.setattr(Chord, "_is_copy", is_copy)
        header.save()
        return is_copy(chord, group)

    monkeypatch.setattr(Chord, "_is_copy", save_after_the_read)
    for _ in range(2):
        workers.finish("a")
    assert workers.sent == [["a"]]
    assert workers.app.GroupResult.restore(workers.group, app=workers.app) == header


def test_a_chord_outlives_its_saved_header(workers: Workers) -> None:
    workers.begin(["a", "b"])
    workers.finish("a")
    workers.app.backend.delete_group(workers.group)  # as its expiry does
    workers.finish("b")
    assert (workers.sent, workers.chord_keys()) == ([["a", "b"]], [])


@pytest.mark.parametrize("first", ["new", "old"])
def test_a_result_that_the_last_worker_cannot_decode_fails_the_body(
    new_workers: Any, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    from celery.exceptions import ChordError

    workers = new_workers(result_serializer="pickle", result_accept_content=["pickle"])
    workers.begin(["a", "b"])
    with monkeypatch.context() as patch:
        report = type("Report", (), {"__module__": "reports"})
        patch.setitem(sys.modules, "reports", SimpleNamespace(Report=report))
        workers.finish("a", first, report())
    workers.finish("b")
    with pytest.raises(ChordError, match=r"Join error: .*No module named 'reports'"):
        workers.result("body").get(timeout=WAIT_S)
    assert not workers.sent


def test_expiry_settings_may_be_text(new_workers: Any) -> None:
    workers = new_workers(result_expires="3600", result_failure_expires="7200", result_chord_expires="600")
    workers.begin(["a", "b", "c"])
    workers.finish("a")
    workers.finish("b", value=KeyError("tea"))
    items = [workers.kv.get(f"celery-task-meta-{workers.result(name).id}") for name in "ab"]
    assert [round((item.expires_at - item.created_at).total_seconds()) for item in items] == [3600, 7200]
    with pytest.raises(kvclient.InvalidRequest, match=r"result_failure_expires must be a number .* not 'soon'"):
        new_workers(result_failure_expires="soon")


def test_a_failed_task_fails_the_body(workers: Workers) -> None:
    from celery.exceptions import ChordError

    workers.begin(["a", "b"])
    workers.finish("a", value=KeyError("tea"))
    workers.finish("b")
    with pytest.raises(ChordError, match=r"Dependency \w+-a raised KeyError\('tea'\)"):
        workers.result("body").get(timeout=WAIT_S)
    assert not workers.sent


@pytest.mark.parametrize("applies", [False, True])
@pytest.mark.parametrize(
    ("method", "part"),
    [("put", "task-meta"), ("put", ".part."), ("incr", "chord"), ("put", ".receipt."), ("put", ".record")],
)
@pytest.mark.parametrize("error", [OutcomeUnknown, Killed])
def test_a_chord_survives_a_failure_at_each_write(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, error: type, method: str, part: str, applies: bool
) -> None:
    monkeypatch.setattr("kvclient.integrations._chord.TAKEOVER_S", 0)
    workers.begin(["a", "b"])
    workers.finish("a")
    fail_once(workers, monkeypatch, method, part, error("injected"), applies=applies)
    if error is Killed:
        with pytest.raises(Killed):
            workers.finish("b")
    workers.finish("b")
    assert workers.sent == [["a", "b"]]


def test_an_increment_whose_reply_is_lost_counts_once(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    workers.begin(["a", "b", "c"])
    fail_once(workers, monkeypatch, "incr", "chord", OutcomeUnknown("injected"), applies=True)
    workers.finish("a")
    assert workers.kv.get(f"chord-unlock-{workers.group}").value == 1


def test_a_task_transfers_no_more_in_a_large_chord(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[str, int]] = []

    def recorded(method: str, real: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            calls.append((method, len(getattr(returned := real(*arguments, **options), "raw", b"")) // 500))
            return returned

        return call

    for method in ("get", "get_many", "put", "incr", "touch", "exists"):
        monkeypatch.setattr(kvclient.sync.Store, method, recorded(method, getattr(kvclient.sync.Store, method)))
    costs = []
    for size in (2, 2000):
        workers.begin([str(number) for number in range(size)])
        calls.clear()
        workers.finish("0")
        costs.append(list(calls))
    assert costs[0] == costs[1] != []


def test_a_chord_is_renewed_while_tasks_finish(new_workers: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    workers = new_workers(result_expires=100, result_chord_expires=1000)

    workers.begin(["a", "b", "c"])
    workers.finish("a")
    before = {item.key: item.expires_at for item in workers.chord_keys()}
    with monkeypatch.context() as patch:
        later = SimpleNamespace(**vars(runtime) | {"unix_s": lambda: time.time() + 1001})
        patch.setattr("kvclient.integrations._chord.runtime", later)
        workers.finish("b")
    after = {item.key: item.expires_at for item in workers.chord_keys()}
    assert [after[key] > expiry for key, expiry in before.items()] == [True] * 5
    workers.result("a").forget()  # as if it had expired
    workers.finish("c")
    assert workers.sent == [["a", "b", "c"]]


def test_a_chord_of_release_0_3_is_renewed_too(workers: Workers) -> None:
    workers.begin(["a", "b"], "old")
    before = workers.kv.get(f"celery-taskset-meta-{workers.group}").expires_at
    workers.finish("a")
    assert (workers.kv.get(f"celery-taskset-meta-{workers.group}").expires_at - before).total_seconds() > 80_000


def test_get_wakes_at_each_state_without_polling(workers: Workers) -> None:
    workers.group = "wake"
    result, seen = workers.result("task"), []
    workers.app.backend.store_result(result.id, 1, "PROGRESS")

    def advance(meta: dict[str, Any]) -> None:
        seen.append((meta["status"], meta["result"]))
        step = meta["result"] + 1
        if step <= 3:
            arguments = result.id, step, "PROGRESS" if step < 3 else "SUCCESS"
            threading.Timer(0.05, workers.app.backend.store_result, arguments).start()

    def polled() -> None:
        pytest.fail("the interval has passed")

    assert result.get(interval=WAIT_S, on_message=advance, on_interval=polled) == 3
    assert seen == [("PROGRESS", 1), ("PROGRESS", 2), ("SUCCESS", 3)]


def test_a_group_may_be_larger_than_the_limit_of_watches(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvclient.integrations._watches.WATCHES_MAX", 2)
    workers.group = "large"
    results = [workers.result(str(number)) for number in range(7)]

    def store_all() -> None:
        for number, result in reversed(list(enumerate(results))):
            workers.app.backend.mark_as_done(result.id, number)

    group = workers.app.GroupResult("large", results, app=workers.app)
    assert group.get(timeout=WAIT_S, interval=0.01, on_interval=store_all) == list(range(7))


def test_get_honours_its_timeout_and_outlasts_an_outage(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    from celery.exceptions import TimeoutError as ResultTimeout

    workers.group = "timeout"
    with pytest.raises(ResultTimeout):
        workers.result("task").get(timeout=0.05)
    workers.app.backend.mark_as_done(workers.result("task").id, 7)

    def unavailable(*_: Any, **__: Any) -> None:
        raise DeadlineExceeded("injected")

    monkeypatch.setattr(kvclient.sync.Store, "get_many", unavailable)
    assert workers.result("task").get(timeout=WAIT_S) == 7


def test_unknown_transport_options_cause_a_warning(workers: Workers) -> None:
    workers.app.conf.result_backend_transport_options = {"master_name": "a", "retry_policy": {"timeout": 2, "b": 1}}
    with pytest.warns(UserWarning, match=r"ignores .* master_name, retry_policy\['b'\]:"):
        backend = type(workers.app.backend)(workers.app, workers.app.backend.url)
    assert backend.retry_policy["timeout"] == 2
