"""Enters the beginning and the end of one client's calls in a log."""

from __future__ import annotations

from typing import Any, Final, Self

from kvclient import EtagMismatch, Item, KvError, Lease, OperationRefused, OutcomeUnknown
from kvclient.internal import item_content, item_expires_ms
from kvclient.ops.context import ClientContext
from kvnode.testing.checker.operation import Function
from kvnode.testing.checker.rules import CLOCK_ERROR_S
from kvnode.testing.history import callers
from kvnode.testing.history.log import Log
from kvnode.testing.history.records import Entry, Hold, Origin, Reason, Settings
from kvnode.testing.history.values import short_value

CRDTS: Final = Reason("crdts", "counters, sets and siblings are not checked")
REUSED_ID: Final = Reason("operation_ids", "an operation id was used for two different writes")
SWITCHED: Final = Reason("stopped", "a client switched to another cluster")
_OTHER_VERSION: Final = Reason(
    "operation_ids", "a write that was repeated under its operation id returned another version"
)


class Recorder:
    """Records one client in one log. A key's `name` is its form on the wire, which includes its store."""

    def __init__(self, context: ClientContext, log: Log) -> None:
        self.context, self.log = context, log
        self._table = table = context.router.table
        self._client = log.add_client(table.cluster, list(map(str, table.addresses)))
        self._stores: dict[str, tuple[Settings, Reason | None]] = {}
        self._sessions: dict[object, str] = {}
        self._lapses: dict[bytes, int] = {}
        """How often the client has forgotten each key."""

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

    def begin(
        self,
        method: str,
        f: Function,
        name: bytes,
        operation_id: object = None,
        origin: Origin | None = None,
        call_ns: int | None = None,
        **fields: Any,
    ) -> Pending:
        """Record that a call begins, by default now and in this task or thread. `fields` are those of `Entry`."""
        log, text = self.log, name.decode()
        with log.lock:
            self._follow_table()
            if not log.has_room():
                return Pending(self, name, None)
            settings, excluded = self._settings(text.partition("\0")[0])
            origin, client = origin or callers.origin(), self._client_for(name)
            call_ns = log.faults.now_ns() if call_ns is None else call_ns
            entry = Entry(log.calls + 1, text, settings, origin, client, method, f, call_ns, **fields)
            entry.excluded = excluded or entry.excluded
            entry.is_extra |= log.is_auditing
            if operation_id is not None:
                entry.operation_id = str(operation_id)
                first = log.named.get((text, entry.operation_id))
                if first is not None and first.status != "fail":
                    continue_call(first, entry)
                    log.save(first)
                    return Pending(self, name, first, is_retry=True)
                log.named[text, entry.operation_id] = entry
            log.add(entry)
            return Pending(self, name, entry)

    def hold(self, name: bytes, lease: Lease, origin: Origin, asked_ns: int) -> Hold | None:
        """Record that a lock was granted, and follow its lease. Return None if the log has no room."""
        log = self.log
        with log.lock:
            if not log.has_room():
                return None
            now_ns = log.faults.now_ns()
            hold = Hold(log.calls + 1, name.decode(), origin, self._client, lease.token, asked_ns, now_ns, now_ns)
            log.add(hold)

        def follow() -> None:
            with log.lock:
                now_ns = log.faults.now_ns()
                until_ns = min(hold.until_ns, now_ns) if lease.lost else now_ns + int(lease.lost.remaining_s * 1e9)
                hold.until_ns = min(until_ns, hold.left_ns)
                log.save(hold)

        follow()
        lease._observer = follow
        return hold

    def leave(self, hold: Hold) -> None:
        """Record that the program begins to release a lock."""
        with self.log.lock:
            hold.left_ns = self.log.faults.now_ns()
            hold.until_ns = min(hold.until_ns, hold.left_ns)
            self.log.save(hold)

    def _client_for(self, name: bytes) -> str:
        """Return the client's name. It gets a new one for a key that it has forgotten, and so cannot order by (R50)."""
        if name in self._lapses and self.context.seen.is_forgotten(name):
            self._lapses[name] += 1
        lapses = self._lapses.setdefault(name, 0)
        return f"{self._client}.{lapses}" if lapses else self._client

    def _follow_table(self) -> None:
        if (table := self.context.router.table) is not self._table:
            if table.era != self._table.era:
                self.log.stop(SWITCHED)
            self._table, self._stores = table, {}

    def _settings(self, store: str) -> tuple[Settings, Reason | None]:
        """Return the settings of a store, and why its keys cannot be checked."""
        if store not in self._stores:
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

    __slots__ = ("_entry", "_is_retry", "_log", "_name", "_seen")

    def __init__(self, recorder: Recorder, name: bytes, entry: Entry | None, *, is_retry: bool = False) -> None:
        """`entry` is None if the log had no room for the call."""
        self._log, self._seen = recorder.log, recorder.context.seen
        self._name, self._entry, self._is_retry = name, entry, is_retry

    def amend(self, **fields: Any) -> None:
        """Record what was not known when the call began, unless its outcome is already known."""
        with self._log.lock:
            if (entry := self._entry) is not None and entry.status == "info":
                for field, value in fields.items():
                    setattr(entry, field, value)
                self._log.save(entry)

    def end(self, *, found: Item | None = None, wrote: Item | None = None, result: bool = True, **fields: Any) -> None:
        """Record a definite answer, with the item that the call found and the one that it wrote."""
        log, entry = self._log, self._entry
        if entry is None:
            return
        with log.lock:
            if entry.status == "ok":  # an earlier call under this operation id has the answer already
                if wrote is not None and wrote.version != entry.wrote:
                    log.skip(_OTHER_VERSION)
                return
            entry.status, entry.ended_ns, entry.result = "ok", log.faults.now_ns(), result
            has_changed = result and entry.f not in ("read", "exists", "touch")
            if found is not None:
                entry.saw, entry.found = short_value(item_content(found)), found.version
                entry.has_expiry = bool(item_expires_ms(found))
            if has_changed:
                entry.wrote = wrote.version if wrote is not None else self._seen.version(self._name)
                entry.has_expiry |= wrote is not None and bool(item_expires_ms(wrote))
            if (shown := wrote if has_changed else found) is not None:
                entry.saw_etag = shown.etag or None
            entry.saw = fields.get("saw", entry.saw)
            log.save(entry)

    def discard(self, error: str = "") -> None:
        """Record that the call had no effect."""
        if not self._is_retry:  # a retry can fail for reasons that say nothing about the first attempt
            self.amend(status="fail", ended_ns=self._log.faults.now_ns(), error=error)

    def fail(self, error: BaseException) -> None:
        """Record an error other than a failed condition. A cancelled call may still take effect."""
        if isinstance(error, KvError) and error.outcome == "not applied":
            self.discard(type(error).__name__)
        elif (entry := self._entry) is not None:
            operation_id = entry.operation_id
            if isinstance(error, OutcomeUnknown) and error.operation_id:
                operation_id = error.operation_id
                self._log.named[entry.name, operation_id] = entry
            name = type(error).__name__ if isinstance(error, KvError) else ""
            self.amend(ended_ns=self._log.faults.now_ns(), error=name, operation_id=operation_id)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, EtagMismatch | OperationRefused):
            self.end(found=error.current, result=False)
        elif error is not None and not isinstance(error, GeneratorExit):  # the garbage collector runs at any time
            self.fail(error)
