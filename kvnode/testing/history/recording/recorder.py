"""Enters the beginning and the end of one client's calls in a log. `calls` decides what each entry says.

`Recorder.begin` adds an entry with an unknown outcome, and the `Pending` that it returns fills in the result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Self

from kvclient import EtagMismatch, Item, KvError, OperationRefused, OutcomeUnknown
from kvclient.internal import item_content, item_expires_ms
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests.context import ClientContext
from kvnode.testing.checker.operation import Function, Value
from kvnode.testing.checker.rules import CLOCK_ERROR_S
from kvnode.testing.history.recording import callers
from kvnode.testing.history.recording.log import Log
from kvnode.testing.history.recording.records import Entry, Hold, Origin, Reason, Settings
from kvnode.testing.history.recording.values import short_value

CRDTS: Final = Reason("crdts", "counters, sets and siblings are not checked")
REUSED_ID: Final = Reason("operation_ids", "an operation id was used for two different writes")
SWITCHED: Final = Reason("stopped", "a client switched to another cluster")
_OTHER_VERSION: Final = Reason(
    "operation_ids", "a write that was repeated under its operation id returned another version"
)


class Recorder:
    """Records one client in one log. A key's `name` is its form on the wire, which includes its store."""

    def __init__(self, context: ClientContext, log: Log) -> None:
        self.context = context
        self.log = log
        self._table = table = context.router.table
        self._client = log.add_client(table.cluster, list(map(str, table.addresses)), context.pool.client_id)
        self._stores: dict[str, tuple[Settings, Reason | None]] = {}
        self._sessions: dict[object, str] = {}
        self._times_forgotten: dict[bytes, int] = {}
        """How often the client has forgotten each key."""
        self.on_answer: Callable[[Entry, Item | None], None] | None = None
        """Gets each answered call with the item that it has written, of which the entry has only a short form."""

    def session(self, versions: object) -> str:
        """Return a name for the session that has this table of versions."""
        with self.log.lock:
            if self.log.stopped:
                return ""
            return self._sessions.setdefault(versions, f"{self._client}, session {len(self._sessions) + 1}")

    def new_transaction(self) -> int:
        """Return the number for the keys of a further transaction."""
        with self.log.lock:
            self.log.transactions += 1
            return self.log.transactions

    def entry(self, method: str, f: Function, name: bytes, origin: Origin) -> Entry:
        """Return the entry of a call, which the caller completes and passes to `add`."""
        if self.context.router.table is not self._table:
            self._follow_table()
        text = name.decode()
        store = text.partition("\0")[0]
        settings, excluded = self._stores.get(store) or self._settings(store)
        entry = Entry(
            number=0, name=text, settings=settings, origin=origin, client=self._client, method=method, f=f, call_ns=0
        )
        entry.excluded = excluded
        return entry

    def add(self, entry: Entry, name: bytes, operation_id: object = None) -> Pending:
        """Record that a call begins, now or at `entry.call_ns`."""
        log = self.log
        with log.lock:
            if not log.admit_call():
                return Pending(self, name, None)
            # A client that has forgotten a key cannot order its calls by it (R50), so it counts as another client.
            times_forgotten = self._times_forgotten.get(name)
            if times_forgotten is None:
                times_forgotten = self._times_forgotten[name] = 0
            elif self.context.seen.is_forgotten(name):
                times_forgotten = self._times_forgotten[name] = times_forgotten + 1
            if times_forgotten:
                entry.client = f"{self._client}.{times_forgotten}"
            entry.number = log.calls + 1
            entry.call_ns = entry.call_ns or log.now_ns()
            entry.is_extra |= log.is_in_final_reads
            if operation_id is not None:
                entry.operation_id = str(operation_id)
                first = log.by_operation_id.get((entry.name, entry.operation_id))
                if first is not None and first.status != "fail":
                    continue_call(first, entry)
                    log.save(first)
                    return Pending(self, name, first, is_retry=True)
                log.by_operation_id[entry.name, entry.operation_id] = entry
            log.add(entry)
        return Pending(self, name, entry)

    def begin(
        self,
        method: str,
        f: Function,
        name: bytes,
        operation_id: object = None,
        origin: Origin | None = None,
        excluded: Reason | None = None,
        **fields: Any,
    ) -> Pending:
        """Record that a call begins, by default in this task or thread. `fields` are those of `Entry`."""
        entry = self.entry(method, f, name, origin or callers.origin())
        entry.excluded = entry.excluded or excluded
        for field, value in fields.items():
            setattr(entry, field, value)
        return self.add(entry, name, operation_id)

    def hold(self, name: bytes, holder: Holder, origin: Origin, asked_ns: int) -> Hold | None:
        """Record that a lock was granted, and follow its lease. Return None if the log has no room."""
        log = self.log
        with log.lock:
            if not log.admit_call():
                return None
            now_ns = log.now_ns()
            hold = Hold(log.calls + 1, name.decode(), origin, self._client, holder.token, asked_ns, now_ns, now_ns)
            log.add(hold)

        def follow() -> None:
            with log.lock:
                now_ns = log.now_ns()
                loss = holder.loss
                until_ns = min(hold.until_ns, now_ns) if loss._is_over else now_ns + int(loss.remaining_s * 1e9)
                hold.until_ns = min(until_ns, hold.left_ns)
                log.save(hold)

        follow()
        holder.observer = follow
        return hold

    def leave(self, hold: Hold) -> None:
        """Record that the program begins to release a lock."""
        with self.log.lock:
            hold.left_ns = self.log.now_ns()
            hold.until_ns = min(hold.until_ns, hold.left_ns)
            self.log.save(hold)

    def _follow_table(self) -> None:
        with self.log.lock:
            table = self.context.router.table
            if table.era != self._table.era:
                self.log.stop(SWITCHED)
            self._table = table
            self._stores = {}

    def _settings(self, store: str) -> tuple[Settings, Reason | None]:
        """Return the settings of a store, and why its keys cannot be checked."""
        with self.log.lock:
            given = self._table.all_settings(store)
            settings = Settings(
                given["replicas"],
                given["q1"],
                given["q2"],
                clock_error_s=max(CLOCK_ERROR_S, 2 * self._table.max_offset_s),
                evicts=given.get("when_full", "refuse") != "refuse",
                is_durable=given.get("durability") != "os",
            )
            self._stores[store] = settings, None if self._table.settings(store).type == "value" else CRDTS
            return self._stores[store]


def continue_call(first: Entry, retry: Entry) -> None:
    """Let `first` stand for `retry` too, because all calls under one operation id take effect once."""
    if (first.f, first.value, first.etag) != (retry.f, retry.value, retry.etag):
        first.excluded = REUSED_ID
    if first.client != retry.client and first.status == "info":
        first.client = first.session = ""  # neither client has both begun the write and seen its result


class Pending:
    """A call that has begun. As a context manager, it records the error of its block, but not a success."""

    __slots__ = ("_entry", "_is_retry", "_log", "_name", "_on_answer", "_seen")

    def __init__(self, recorder: Recorder, name: bytes, entry: Entry | None, *, is_retry: bool = False) -> None:
        """`entry` is None if the log had no room for the call."""
        self._log = recorder.log
        self._seen = recorder.context.seen
        self._on_answer = recorder.on_answer
        self._name = name
        self._entry = entry
        self._is_retry = is_retry

    def amend(self, **fields: Any) -> None:
        """Record what was not known when the call began, unless its outcome is already known."""
        with self._log.lock:
            if (entry := self._entry) is not None and entry.status == "info":
                for field, value in fields.items():
                    setattr(entry, field, value)
                self._log.save(entry)

    def end(
        self, found: Item | None = None, wrote: Item | None = None, *, result: bool = True, saw: Value = None
    ) -> None:
        """Record a definite answer, with the item that the call found or the value that it saw, and what it wrote."""
        log = self._log
        entry = self._entry
        if entry is None:
            return
        with log.lock:
            if entry.status == "ok":  # an earlier call under this operation id has the answer already
                if wrote is not None and wrote.version != entry.wrote:
                    log.skip(_OTHER_VERSION)
                return
            # The clock comes first, because a KeyboardInterrupt in that call must not leave a success without an end.
            entry.ended_ns = log.now_ns()
            entry.status = "ok"
            entry.result = result
            entry.saw = saw
            if found is not None:
                entry.saw = short_value(item_content(found))
                entry.found = found.version
                entry.has_expiry = item_expires_ms(found) > 0
            if not result or entry.f in ("read", "exists", "touch"):
                entry.is_exact = found is not None
            elif wrote is None:
                entry.wrote = self._seen.version(self._name)
            else:
                entry.wrote = version = wrote.version
                entry.is_exact = bool(version)
                entry.has_expiry |= item_expires_ms(wrote) > 0
            log.save(entry)
        if self._on_answer is not None:
            self._on_answer(entry, wrote)

    def discard(self, error: str = "") -> None:
        """Record that the call had no effect."""
        if not self._is_retry:  # a retry can fail for reasons that say nothing about the first attempt
            self.amend(status="fail", ended_ns=self._log.now_ns(), error=error)

    def fail(self, error: BaseException) -> None:
        """Record an error other than a failed condition. A cancelled call may still take effect."""
        if isinstance(error, KvError) and error.outcome == "not applied":
            self.discard(type(error).__name__)
        elif (entry := self._entry) is not None:
            operation_id = entry.operation_id
            if isinstance(error, OutcomeUnknown) and error.operation_id:
                operation_id = error.operation_id
                self._log.by_operation_id[entry.name, operation_id] = entry
            name = type(error).__name__ if isinstance(error, KvError) else ""
            self.amend(ended_ns=self._log.now_ns(), error=name, operation_id=operation_id)

    def raised(self, error: BaseException) -> None:
        """Record any error. A failed condition is a definite answer."""
        if isinstance(error, EtagMismatch | OperationRefused):
            self.end(found=error.current, result=False)
        elif not isinstance(error, GeneratorExit):  # the garbage collector runs at any time
            self.fail(error)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            self.raised(error)
