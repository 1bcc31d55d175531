"""Detects when all tasks of a Celery chord have finished, at a constant cost per task.

A chord is a group of tasks (its *header*) and a callback (its *body*) that runs after all of them. A program can apply
the same chord again, so each application is a separate *run*. The state is kept in these keys:

- The *record* names the current run, and holds the threshold: the number of entries in the header.
- The *counter* counts the finished tasks. A nested group is one entry with several tasks, so the counter starts below 0
  to allow for the extra tasks. Adding a task to a running chord decrements the counter.
- A *part* holds the outcome of one task.
- A *receipt* records one increment of the counter.
- Further keys hold the run's header and the tasks that were added later.

A finished task creates its part, increments the counter and writes its receipt. If the broker delivers the task again,
the receipt keeps it from counting twice. If the receipt is missing, the task counts again. The counter can therefore
be too high, but never stays too low.

The worker that raises the counter to the threshold reads all parts, and lowers the counter again if some are missing.
Otherwise it claims the chord by a compare-and-swap on the record, sends the body, and deletes the record.

A redelivered task may find the counter already at the threshold. Its worker then waits up to `TAKEOVER_S` for the chord
to end, and otherwise takes over. The body is sent twice only after such a takeover, when the first sender has died or
stalled before deleting the record.

kvclient 0.4 and earlier keep the header in Celery's saved group (`GroupResult.save`), which programs also write and
delete. If one of those releases began the chord, this module reads the header from the saved group. It also saves a
marked copy of each new header as that group, so that `GroupResult.restore` finds it. It skips the copy if the program
has saved the group itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any, Final, NamedTuple, ParamSpec, Protocol, TypeVar

from celery import states
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from kvclient import runtime, sync
from kvclient.errors import EtagMismatch, KvError, OperationRefused, OutcomeUnknown
from kvclient.integrations._common import fit_key, is_outage, read_many, to_ttl
from kvclient.item import Item
from kvclient.tracing import expecting

TAKEOVER_S: Final = 30.0
"""Seconds for which a worker waits for another worker to complete a Celery chord, before it takes over.

Outages of the cluster do not count towards this time.
"""
RECEIPT_S: Final = 3.0
"""Seconds for which a worker waits to learn whether a redelivered task has already been counted in its chord."""
POLL_S: Final = 0.1
UNREADABLE: Final = "UNREADABLE"
"""The `state` of a task's `Outcome` if this worker cannot decode the stored result.

The outcome's `result` is then the exception that decoding raised.
"""

P = ParamSpec("P")
T = TypeVar("T")
Tree = Any
"""A result as Celery's `as_tuple` gives it: `((id, parent), children)`, where a task has None as its children."""


class Retry(Protocol):
    """A function that calls another function, and repeats the call while the cluster is unavailable."""

    def __call__(self, call: Callable[P, T], /, *arguments: P.args, **options: P.kwargs) -> T: ...


class Outcome(NamedTuple):
    """The final state of a Celery task. `result` is in the form that the backend's `encode_result` returns."""

    task_id: str
    state: str
    result: Any


@dataclass(frozen=True, slots=True)
class _Record:
    run: str
    threshold: int
    claimant: str = ""
    """The token of the worker that sends the chord's callback, once one has claimed that."""


class Chord:
    """Reads and updates the stored state of one Celery chord. Its requests are retried during an outage."""

    def __init__(self, backend: Any, retry: Retry, kv: sync.Store, group_id: str, expires_s: float) -> None:
        """Prepare access to the chord of the Celery group `group_id`.

        `backend` provides Celery's key names and serializer. `kv` must be strongly consistent. An unfinished chord is
        kept for at least `expires_s` after its latest task, or forever if that is 0.
        """
        self._backend = backend
        self._retry = retry
        self._kv = kv
        self._name: str = bytes_to_str(backend.get_key_for_chord(group_id))
        self._group_key = fit_key(bytes_to_str(backend.get_key_for_group(group_id)))
        self._ended_key = fit_key(f"{self._name}.ended")
        self._counter_key = fit_key(self._name)
        self._record_key = fit_key(f"{self._name}.record")
        self._expires_s = expires_s
        self._ttl = to_ttl(2 * self._expires_s or None)  # see `_renew`
        self._token = runtime.random_bytes(16).hex()
        self._run_keys: list[str] = []
        """The run's parts, receipts and other keys that the last `_gather` has found. They are renewed or deleted."""
        self._has_header = False
        """Whether the last `_gather` found the run's header in its own key, and not only in Celery's saved group."""

    def begin(self, header: Tree) -> None:
        """Start a run of the chord, unless one is in progress."""
        tasks = header[1]
        group = self._get(self._group_key)
        item = self._get(self._record_key)
        is_running = self._get(self._counter_key) is not None and (group is not None or item is not None)
        if not is_running:
            record = _Record(self._token, len(tasks))
            surplus = sum(1 for _ in _task_ids(tasks)) - len(tasks)
            self._retry(self._kv.put, self._key(record, "header"), self._encode({"result": header}), ttl=self._ttl)
            self._retry(self._kv.put, self._record_key, asdict(record), ttl=self._ttl)
            self._retry(self._kv.put, self._counter_key, -surplus, ttl=self._ttl)
        if group is None or self._is_copy(group):
            copy = self._encode({"result": header, "is_copy": True})
            self._put_if(self._group_key, copy, None if group is None else group.etag)

    def add(self, result: Tree) -> bool:
        """Make the chord also wait for the tasks of `result`. Return False if the chord has ended."""
        if (item := self._current_record()) is None:
            return False
        record = _Record(**item.value)
        number = self._retry(self._kv.incr, self._key(record, "added"), ttl=self._ttl).value  # a gap does no harm
        # The counter must never be lowered twice for one task. So the decrement is not retried, and it precedes the
        # write from which `_complete` learns that the task is missing.
        try:
            self._kv.incr(self._counter_key, -sum(1 for _ in _task_ids([result])), ttl=self._ttl)
        except KvError as error:
            if not is_outage(error):
                raise
        self._retry(self._kv.put, self._key(record, "added", number), self._encode(result), ttl=self._ttl)
        return True

    def report(self, outcome: Outcome, index: int | None) -> list[Any] | None:
        """Record that a task of the chord has finished; `index` is the task's position in its group.

        Usually this returns None. If this worker must complete the chord, it returns the outcomes of all tasks, nested
        like their groups. The caller must then send the chord's callback or mark it as failed, and call `end`.
        """
        if (item := self._current_record()) is None:
            return None
        record = _Record(**item.value)
        receipt = self._key(record, "receipt", outcome.task_id, index)
        if self._needs_count(record, outcome, index, receipt):
            if (counter := self._count()) is None:
                return None
            self._retry(self._kv.put, receipt, b"", ttl=self._ttl)
            if counter.value < record.threshold:
                self._renew(item)
                return None
            if counter.value == record.threshold and not record.claimant:
                return self._complete(record)
        return self._take_over(record)

    def end(self) -> None:
        """Delete the chord's keys, after which a redelivery of one of its tasks no longer affects the chord."""
        if (group := self._delete_own_group()) is not None:
            # The program's group must not look like a chord that release 0.3 has begun.
            ends = group.expires_at
            left_s = None if ends is None else max(0.0, ends.timestamp() - runtime.unix_s()) + 1.0
            self._retry(self._kv.put, self._ended_key, b"", ttl=to_ttl(left_s))
        self._retry(self._kv.delete_many, [self._record_key, self._counter_key])
        self._retry(self._kv.delete_many, self._run_keys)

    def _delete_own_group(self) -> Item | None:
        """Delete the saved Celery group if the chord owns it. If the application saved the group, return its item."""
        while (group := self._get(self._group_key)) is not None and self._owns(group):
            with suppress(EtagMismatch), expecting(EtagMismatch):
                self._retry(self._kv.delete, self._group_key, etag=group.etag)
                return None
        return group

    def _is_copy(self, group: Item) -> bool:
        return bool(self._backend.decode(group.raw).get("is_copy"))

    def _owns(self, group: Item) -> bool:
        """Return whether `group`, the stored Celery group, was saved for the chord and not by the application.

        `_gather` must have been called first.
        """
        return not self._has_header or self._is_copy(group)

    def _key(self, record: _Record, *names: object) -> str:
        return fit_key(".".join(map(str, (self._name, record.run, *names))))

    def _encode(self, data: object) -> bytes:
        encoded: bytes = ensure_bytes(self._backend.encode(data))
        return encoded

    def _get(self, key: str) -> Item | None:
        return self._retry(self._kv.get, key)

    def _put_if(self, key: str, value: object, etag: str | None = None) -> Item | None:
        """Write `key` conditionally, and return its current item even if the condition failed.

        With `etag`, the key must have that ETag. Without it, the key must not exist.
        """
        try:
            with expecting(EtagMismatch):
                return self._retry(self._kv.put, key, value, create=etag is None, etag=etag, ttl=self._ttl)
        except EtagMismatch as error:
            return error.current or self._get(key)

    def _current_record(self) -> Item | None:
        """Return the stored record of the chord's current run, or None if the chord has ended.

        If kvclient 0.3 began the chord, this method creates the record, because that release writes none.
        """
        if (item := self._get(self._record_key)) or (group := self._get(self._group_key)) is None:
            return item
        if self._is_copy(group) or self._get(self._ended_key):
            return None
        self._retry(self._kv.touch, self._group_key, self._ttl)  # `_renew` expects it to live as long as the record
        return self._put_if(self._record_key, asdict(_Record(self._token, len(self._tasks_in(group)))))

    def _header_tasks(self, record: _Record) -> list[Tree] | None:
        header = self._get(self._key(record, "header"))
        self._has_header = header is not None
        header = header or self._get(self._group_key)
        return None if header is None else self._tasks_in(header)

    def _tasks_in(self, header: Item) -> list[Tree]:
        return list(self._backend.decode(header.raw)["result"][1])

    def _decode_part(self, task_id: str, part: Item) -> tuple[int | None, Outcome]:
        """Decode the stored `part` of a finished task into a tuple of the task's index in its group and its outcome.

        If decoding fails, the index is None, and the outcome has the state `UNREADABLE`.
        """
        try:
            _, index, state, result = self._backend.decode(part.raw)
        except Exception as error:  # unpickling can raise anything
            return None, Outcome(task_id, UNREADABLE, error)
        return index, Outcome(task_id, state, result)

    def _needs_count(self, record: _Record, outcome: Outcome, index: int | None, receipt: str) -> bool:
        """Store a task's outcome, and return whether the caller must increment the chord's counter of finished tasks.

        The result is False if the chord has ended. It is also False if an earlier delivery of the task was already
        counted, which the key `receipt` records.
        """
        value = self._encode([self._token, index, outcome.state, outcome.result])
        if (part := self._put_if(self._key(record, "part", outcome.task_id), value)) is None:
            return False  # the chord has just ended
        if part.raw == value:
            return True
        # A header may have the same frozen task at two indexes. They share a part, but each counts.
        is_delivered_again = self._decode_part(outcome.task_id, part)[0] in (index, None)
        return not _wait_until(lambda: self._get(receipt) is not None, RECEIPT_S if is_delivered_again else 0)

    def _count(self) -> Item[int] | None:
        """Increment and return the chord's counter of finished tasks, or return None if the chord has ended.

        A missing counter is created if Celery's saved group still exists. That is the case when kvclient 0.3 began the
        chord and no task has finished yet. If the group is missing too, the chord has ended.
        """
        try:
            with expecting(OperationRefused):
                return self._increment(create=False)
        except OperationRefused:
            return self._increment(create=True) if self._retry(self._kv.exists, self._group_key) else None

    def _increment(self, *, create: bool) -> Item[int]:
        """Increment the chord's counter, retrying during an outage.

        If the outage lasts until the nodes have discarded the operation id, the increment may be applied twice.
        """
        operation_id = ""

        def attempt() -> Item[int]:
            nonlocal operation_id
            try:
                return self._kv.incr(self._counter_key, create=create, ttl=self._ttl, operation_id=operation_id or None)
            except KvError as error:
                operation_id = error.operation_id if isinstance(error, OutcomeUnknown) and error.retryable else ""
                raise

        return self._retry(attempt)

    def _renew(self, item: Item) -> None:
        """Extend the expiry of the chord's keys, so that they last for at least `result_chord_expires` from now.

        An extension sets the TTL to twice `result_chord_expires`, so most calls have nothing to do.
        """
        if not self._expires_soon(item):
            return
        self._retry(self._kv.touch, self._record_key, self._ttl)
        self._gather(_Record(**item.value))
        group = self._get(self._group_key)
        for key in (self._counter_key, *self._run_keys, *([self._group_key] if group and self._owns(group) else [])):
            self._retry(self._kv.touch, key, self._ttl)

    def _expires_soon(self, item: Item) -> bool:
        return item.expires_at is not None and item.expires_at.timestamp() - runtime.unix_s() < self._expires_s

    def _take_over(self, record: _Record) -> list[Any] | None:
        """Wait for another worker to complete the chord, and do so instead if that takes longer than `TAKEOVER_S`.

        Return the tasks' outcomes if this worker has taken over, and otherwise None.
        """
        claimant = record.claimant

        def is_settled() -> bool:
            counter = self._get(self._counter_key)
            return counter is None or counter.value < record.threshold

        while not _wait_until(is_settled, TAKEOVER_S):
            item = self._get(self._record_key)
            if item is None or item.value["run"] != record.run:
                break
            if item.value["claimant"] == claimant:
                return self._complete(replace(record, claimant=claimant))
            claimant = item.value["claimant"]  # a newer claim gets its full time
        return None

    def _complete(self, record: _Record) -> list[Any] | None:
        """Become the one worker that sends the chord's callback, and return the outcomes of the chord's tasks.

        Return None if another worker is first, or if some tasks have no outcome yet. In the latter case, the count of
        finished tasks was too high, and is corrected.
        """
        while (counter := self._get(self._counter_key)) is not None and counter.value >= record.threshold:
            if (gathered := self._gather(record)) is None:
                break
            tasks, outcomes = gathered
            missing = sum(task_id not in outcomes for task_id in _task_ids(tasks))
            if missing:  # each of them has yet to count; if one does so first, this write fails and the loop repeats
                lowered = self._put_if(self._counter_key, record.threshold - missing, counter.etag)
                if lowered is None or lowered.value < record.threshold:
                    break
            else:
                return _nested(tasks, outcomes) if self._claim(record) else None
        return None

    def _gather(self, record: _Record) -> tuple[list[Tree], dict[str, Outcome]] | None:
        """Read the state of the chord, and return a tuple of its tasks and their outcomes by task id.

        Only finished tasks have an outcome. Return None if the chord has ended.
        """
        if (header := self._header_tasks(record)) is None:
            return None
        added = self._added(record)
        while True:
            tasks = header + [self._backend.decode(item.raw) for item in added.values()]
            keys = {self._key(record, "part", task_id): task_id for task_id in _task_ids(tasks)}
            parts = self._read(keys)
            outcomes = {}
            receipts = []
            for key, part in parts.items():
                index, outcomes[keys[key]] = self._decode_part(keys[key], part)
                receipts.append(self._key(record, "receipt", keys[key], index))
            outcomes |= self._stored_outcomes(set(keys.values()) - outcomes.keys())
            before, added = added, self._added(record)
            if before.keys() == added.keys():  # otherwise a task has added another and ended during the reads
                self._run_keys = [*parts, *receipts, *added, self._key(record, "added"), self._key(record, "header")]
                return tasks, outcomes

    def _added(self, record: _Record) -> dict[str, Item]:
        count = self._get(self._key(record, "added"))
        return self._read([self._key(record, "added", number + 1) for number in range(count.value if count else 0)])

    def _stored_outcomes(self, task_ids: set[str]) -> dict[str, Outcome]:
        """Read the outcomes of finished tasks from their ordinary Celery results.

        Workers that run kvclient 0.3 store the outcomes nowhere else.
        """
        keys = {fit_key(bytes_to_str(self._backend.get_key_for_task(task_id))): task_id for task_id in task_ids}
        outcomes = {}
        for key, item in self._read(keys).items():
            try:
                meta = self._backend.decode(item.raw)
            except Exception as error:  # unpickling can raise anything
                outcomes[keys[key]] = Outcome(keys[key], UNREADABLE, error)
                continue
            if meta["status"] in states.READY_STATES:
                outcomes[keys[key]] = Outcome(keys[key], meta["status"], meta["result"])
        return outcomes

    def _read(self, keys: Collection[str]) -> dict[str, Item]:
        return {key: item for key, item in self._retry(read_many, self._kv, keys).items() if item}

    def _claim(self, record: _Record) -> bool:
        """Try by compare-and-swap to become the worker that sends the chord's callback. Return True on success."""
        claimed = asdict(replace(record, claimant=self._token))
        item = self._get(self._record_key)
        while item is not None and item.value == asdict(record):  # a renewal changes only the ETag
            item = self._put_if(self._record_key, claimed, item.etag)
        return item is not None and item.value == claimed


def _task_ids(trees: list[Tree]) -> Iterator[str]:
    for (result_id, _), children in trees:
        if children is None:
            yield str(result_id)
        else:
            yield from _task_ids(children)


def _nested(trees: list[Tree], outcomes: dict[str, Outcome]) -> list[Any]:
    return [outcomes[str(name[0])] if children is None else _nested(children, outcomes) for name, children in trees]


def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Poll `condition`, and return whether it becomes true within `timeout_s`.

    The time spent inside `condition` does not count towards the timeout.
    """
    for _ in range(round(timeout_s / POLL_S)):
        if condition():
            return True
        runtime.sleep(POLL_S)
    return condition()
