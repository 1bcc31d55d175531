"""Enters the beginning and the end of one client's calls in a log."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakKeyDictionary

from kvclient import EtagMismatch, Item, KvError, OperationRefused, OutcomeUnknown
from kvclient.internal import item_content, item_expires_ms
from kvclient.ops.context import ClientContext
from kvnode.local import fault_log
from kvnode.testing.checker.operation import Function, Operation
from kvnode.testing.checker.rules import CLOCK_ERROR_S, Setup
from kvnode.testing.history.log import Call, Key, Log, short_value

CRDTS: Final = "counters, sets and siblings are not checked"


class Recorder:
    """Records one client in one log. A key's `name` is its form on the wire, which includes its store."""

    def __init__(self, context: ClientContext, log: Log) -> None:
        self.context, self.log = context, log
        self._table = table = context.router.table
        self._client = log.add_client(table.cluster, fault_log.find(map(str, table.addresses)))
        self._stores: dict[str, tuple[Setup, bool]] = {}
        self._numbers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        self._sessions: dict[object, str] = {}
        self._lapses: dict[bytes, int] = {}
        """How often the client has forgotten each key."""

    def _number(self, caller: Hashable) -> int:
        """Return the number of a thread or task."""
        with self.log.lock:
            if caller not in self._numbers:
                self.log.callers += 1
                self._numbers[caller] = self.log.callers
            return self._numbers[caller]

    def session(self, versions: object) -> str:
        """Return a name for the session that has this table of versions."""
        with self.log.lock:
            if self.log.why_stopped:
                return ""
            return self._sessions.setdefault(versions, f"{self._client}, session {len(self._sessions) + 1}")

    def begin(
        self, method: str, f: Function, name: bytes, operation_id: object = None, caller: Any = None, **fields: Any
    ) -> Pending:
        """Record that a call begins, by default in the current task or thread. `fields` are those of `Operation`."""
        log = self.log
        with log.lock:
            self._follow_table()
            if not log.has_room():
                return Pending(self, name, None)
            key = self._key(name)
            fields = {"call_ns": log.faults.now_ns(), "client": self._client_for(name), **fields}
            first = None if operation_id is None else log.named.get((name, str(operation_id)))
            if first is not None and first.operation.status != "fail":
                return self._retry(name, first, f, fields)
            log.calls += 1
            call = Call(Operation(log.calls, self._number(caller or _caller()), f, key.name, **fields), method)
            key.calls.append(call)
            if operation_id is not None:
                log.named[name, str(operation_id)] = call
            return Pending(self, name, call)

    def exclude(self, method: str, name: bytes, why: str) -> None:
        """Record a call that may change its key in ways that the checker does not know."""
        with self.log.lock:
            if self.begin(method, "write", name).call is not None:
                self.log.keys[name].why_unchecked = why

    def _retry(self, name: bytes, first: Call, f: Function, fields: dict[str, Any]) -> Pending:
        """Continue the call `first`, because all calls under one operation id take effect once."""
        operation = first.operation
        if (operation.f, operation.value, operation.etag) != (f, fields.get("value"), fields.get("etag")):
            self.log.keys[name].why_unchecked = "an operation id was used for two different writes"
        if operation.client != fields["client"]:  # neither client has both begun the write and seen its result
            self.log.amend(first, client="", session="")
        return Pending(self, name, first, is_retry=True)

    def _client_for(self, name: bytes) -> str:
        """Return the client's name. It gets a new one for a key that it has forgotten, and so cannot order by (R50)."""
        if name in self._lapses and self.context.seen.is_forgotten(name):
            self._lapses[name] += 1
        lapses = self._lapses.setdefault(name, 0)
        return f"{self._client}.{lapses}" if lapses else self._client

    def _follow_table(self) -> None:
        if (table := self.context.router.table) is not self._table:
            if table.era != self._table.era:
                self.log.stop("a client switched to another cluster")
            self._table, self._stores = table, {}

    def _key(self, name: bytes) -> Key:
        store, _, text = name.decode().partition("\0")
        if store not in self._stores:
            self._stores[store] = self._settings(store)
        setup, is_durable = self._stores[store]
        if (key := self.log.keys.get(name)) is None:
            shown = repr(text) if store == "default" else f"{text!r} in store {store!r}"
            key = self.log.keys[name] = Key(shown, setup, is_durable)
        if self._table.settings(store).type != "value":
            key.why_unchecked = CRDTS
        elif key.setup != setup:
            key.why_unchecked = "the store's replicas, quorums or eviction changed during the recording"
        return key

    def _settings(self, store: str) -> tuple[Setup, bool]:
        settings = self._table.all_settings(store)
        setup = Setup(
            settings["replicas"],
            settings["q1"],
            settings["q2"],
            clock_error_s=max(CLOCK_ERROR_S, 2 * self._table.max_offset_s),
            may_evict=None if settings.get("when_full", "refuse") == "refuse" else _at_any_time,
        )
        return setup, settings.get("durability") != "os"


class Pending:
    """A call that has begun. `call` is None if the log had no room for it."""

    def __init__(self, recorder: Recorder, name: bytes, call: Call | None, *, is_retry: bool = False) -> None:
        self._log, self._seen = recorder.log, recorder.context.seen
        self._name, self.call, self._is_retry = name, call, is_retry

    def amend(self, **fields: Any) -> None:
        """Record what was not known when the call began."""
        if self.call is not None:
            self._log.amend(self.call, **fields)

    def end(self, *, found: Item | None = None, wrote: Item | None = None, **fields: Any) -> None:
        """Record a definite answer, with the item that the call found and the one that it wrote."""
        log, call = self._log, self.call
        with log.lock:
            if call is None or log.why_stopped:
                return
            if call.operation.is_ok:  # an earlier call under this operation id has the answer already
                if wrote is not None and wrote.version != call.wrote:
                    log.skip("a write that was repeated under its operation id returned another version")
                return
            shown = wrote if call.operation.may_change and fields.get("result", True) else found
            fields = {"saw": short_value(item_content(found)), "saw_etag": (shown and shown.etag) or None, **fields}
            log.amend(call, status="ok", return_ns=log.faults.now_ns(), **fields)
            call.found = found.version if found else b""
            if call.operation.may_change:
                call.wrote = wrote.version if wrote else self._seen.version(self._name)
            log.keys[self._name].has_expiry |= any(item and item_expires_ms(item) for item in (found, wrote))

    def discard(self, error: str = "") -> None:
        """Record that the call had no effect."""
        if not self._is_retry:  # a retry can fail for reasons that say nothing about the first attempt
            self.amend(status="fail", return_ns=self._log.faults.now_ns(), error=error)

    def fail(self, error: KvError) -> None:
        """Record an error other than a failed condition."""
        if error.outcome == "not applied":
            self.discard(type(error).__name__)
        elif self.call is not None:
            self.amend(error=type(error).__name__)
            if isinstance(error, OutcomeUnknown) and error.operation_id:
                self._log.named[self._name, error.operation_id] = self.call

    @contextmanager
    def running(self) -> Iterator[Pending]:
        """A context manager that records the error of its block, which records a success itself."""
        try:
            yield self
        except (EtagMismatch, OperationRefused) as refusal:
            self.end(found=refusal.current, result=False)
            raise
        except KvError as error:
            self.fail(error)
            raise


def _caller() -> Hashable:
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return task or threading.current_thread()


def _at_any_time(write: Operation, read: Operation) -> bool:
    return True
