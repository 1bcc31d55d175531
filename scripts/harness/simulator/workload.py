"""The simulated clients: each makes its scenario's calls through `kvclient` in sequence and records the history.

Every response is also checked against the oracle when it arrives. Each value is written only once, so a read identifies
its writer. A call that exceeds its timeout is itself a violation, because `kvclient` guarantees that every call ends.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, Literal

import kvclient
from kvclient.errors import EtagMismatch, KvError, OperationRefused, OutcomeUnknown
from kvclient.wire.lock_keys import TOKENS
from kvclient.wire.values import NO_VERSION, VERSION_BYTES, Version
from kvnode.core.model.row_key import prefix_of
from kvnode.core.model.version import version_text
from kvnode.server.coordinator.hints.store import PREFIX
from kvnode.server.storage.row_codec import meta_key
from kvnode.testing.checker.history import Recorder
from kvnode.testing.checker.operation import Function, Operation, Value
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from kvnode.testing.simulation.loop import EPOCH_S
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.majority_writes import Promised, in_majority_store
from scripts.harness.simulator.aimed import AimedCheck
from scripts.harness.simulator.background_work import run_sessions
from scripts.harness.simulator.backup_check import BackupWorkload
from scripts.harness.simulator.budget_check import run_budgets
from scripts.harness.simulator.crdt_check import CrdtWorkload
from scripts.harness.simulator.lock_check import LockChecker
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.point_check import PointCheck
from scripts.harness.simulator.prefix_watchers import PrefixWatcher
from scripts.harness.simulator.promise_check import PromiseCheck
from scripts.harness.simulator.rare_states import renew_beside_a_cut, wait_for_arrival
from scripts.harness.simulator.scenario import Action, Scenario
from scripts.harness.simulator.sick_node import run_canary
from scripts.harness.simulator.transfer_check import TransferCheck
from scripts.harness.simulator.violation import fail_check
from scripts.harness.simulator.watchers import Watcher
from scripts.harness.txn_workload import TxnWorkload

SLACK_S: Final = 1.0
"""How long a call may run beyond its timeout."""
SETTLE_MAX: Final = 8
CONNECT_S: Final = 0.5
ADDS_MAX: Final = 30
"""Maximum number of adds to one key. Each adds a distinct power of 4, and the sum must fit in 64 bits."""
_PADDING: Final = "."
_HINT: Final = meta_key(PREFIX)

Consistency = Literal["eventual", "strong"]
ReadResult = kvclient.Item | None


class RunContext:
    """The state that all clients of a run share: the history, the oracle and the per-feature workloads."""

    def __init__(self, world: SimWorld, oracle: Oracle, scenario: Scenario) -> None:
        self.world, self.oracle, self._value_bytes = world, oracle, scenario.value_bytes
        self._cluster = scenario.cluster
        self.recorder = Recorder(lambda: round(world.loop.now_s * 1e9))
        self.last_writes = Recorder(lambda: round(world.loop.now_s * 1e9))
        """The writes made after the final reads. They appear in timelines but are not checked with the history."""
        self.crdts = CrdtWorkload(world, scenario.cluster)
        self.transactions = TxnWorkload(world.loop.time)
        self.backups = BackupWorkload(self.transactions)
        self.points = PointCheck()
        self.watchers: list[Watcher] = []
        self.prefix_watchers: list[PrefixWatcher] = []
        self.locks = LockChecker()
        self.promises = PromiseCheck(world, scenario)
        self.aimed = AimedCheck(world, scenario)
        self.transfers = TransferCheck(world, oracle, self.recorder, scenario)
        self.adds: Counter[str] = Counter()
        """Number of adds made to each key so far."""
        self._left: list[tuple[str, str]] = []
        """The (name, token) of each session that a client has released for another client to resume."""
        self._sessions = 0

    @property
    def operations(self) -> list[Operation]:
        """The operations of all workloads on plain values."""
        return [*self.recorder.operations, *self.promises.workload.log.operations, *self.aimed.workload.log.operations]

    @property
    def has_default_stores(self) -> bool:
        """Whether the stores have "majority" for `w` and `r`."""
        return self._cluster.w_is_majority

    def exchange_session(self, name: str, token: str) -> tuple[str, str | None]:
        """Release the session `name`, if not empty. Return the (name, token) of a released session, or a new name and
        None.
        """
        if name:
            self._left.append((name, token))
        if len(self._left) > 1:
            return self._left.pop(0)
        self._sessions += 1
        return f"s{self._sessions}", None

    def row_key(self, key: str, store: str = "default") -> bytes:
        """Return the row key of `key`."""
        name = f"{store}\0{key}".encode()
        return self.world.hosts[0].node.view.of(name).prefix + name

    def padded(self, value: str) -> bytes:
        """Return `value` encoded and padded to the scenario's value size."""
        return value.ljust(self._value_bytes, _PADDING).encode()

    def history_value(self, item: ReadResult) -> str | int | None:
        """Return an item's value without padding, as the history records it, or None for an absent key."""
        if item is None:
            return None
        return bytes(item.value).decode().rstrip(_PADDING) if isinstance(item.value, bytes) else item.value

    def check_read(self, key: str, item: ReadResult, *, is_strong: bool | None) -> None:
        """Check with the oracle that a read was allowed to return `item`."""
        if item is not None:
            self.oracle.check_read(self.row_key(key), item.version, is_strong=is_strong)

    def promised(self, act: Action) -> Promised:
        """Return how the history records the put or delete `act`."""
        if act.strong:
            return Promised("strong", None)
        if self._cluster.w_is_majority:
            return in_majority_store("eventual", _copies(act), self._cluster.replicas)
        return Promised("eventual", _copies(act))

    def check_written(self, act: Action, key: str, item: kvclient.Item) -> None:
        """Check with the oracle that the write `act` was allowed to be acknowledged."""
        if self.promised(act).mode == "strong":
            self.check_acknowledged(key, item, 0)
        elif act.copies >= 0 or not self._is_hinted(key, item.version):
            self.check_acknowledged(key, item, max(1, act.copies))

    def _is_hinted(self, key: str, version: Version) -> bool:
        """Return whether some disk holds an eventual write as a hint, which is enough for w="any" (R28)."""
        end = f"/{prefix_of(self.row_key(key)).hex()}/default\0{key}".encode()
        for host in self.world.hosts:
            for name, row in host.disk.rows.items():
                if name.startswith(_HINT) and name.endswith(end) and row.find(version) >= 0:
                    return True
        return False

    def check_acknowledged(self, key: str, item: kvclient.Item, copies: int) -> None:
        """Check that an acknowledged write is on `copies` disks or, if `copies` is 0, that it is chosen."""
        if copies:
            self.oracle.check_eventual_write(self.row_key(key), item.version, copies)
        else:
            self.oracle.check_strong_write(self.row_key(key), item.version)


class Worker:
    """One simulated client process."""

    def __init__(self, context: RunContext, name: str, acts: tuple[Action, ...], zone: str = "") -> None:
        self._context, self._name, self._acts = context, name, acts
        self._zone = zone
        self._loop = context.world.loop
        self._etags: dict[str, str] = {}
        self._seen: dict[str, Version] = {}
        """The highest version of each key that this client has received."""
        self._count = 0
        self._kv: kvclient.Kv
        self._watching: list[asyncio.Task[None]] = []
        self._episodes: list[asyncio.Task[None]] = []
        self._observer: kvclient.Kv | None = None
        """A second client, which knows nothing of the first one's writes."""
        self._session: kvclient.Session | None = None
        self._session_name = ""

    async def main(self) -> None:
        """Connect, make all calls, and close the connection unless a watch is still running."""
        self._kv = await self._connect()
        for act in self._acts:
            await asyncio.sleep(act.pause_ms / 1000)
            if act.waits_for_transfer:
                await self._context.transfers.wait_for_step()
            await self._make(act)
        if self._observer is not None:
            await asyncio.gather(*self._episodes)
            await self._observer.close()
        if not self._watching:
            await self._kv.close()

    async def _connect(self) -> kvclient.Kv:
        while True:
            try:
                return await kvclient.connect(self._context.world.addresses, zone=self._zone, connect_timeout=CONNECT_S)
            except KvError:
                await asyncio.sleep(0.1)

    async def _make(self, act: Action) -> None:
        begun_s = self._loop.time()
        if act.in_session and (self._session is None or act.option == "token"):
            token = "" if self._session is None else self._session.token
            self._session_name, left = self._context.exchange_session(self._session_name, token)
            self._session = self._kv.session(left)
        if act.f == "backup":
            await self._context.backups.operate(self._kv, begun_s)
            return  # its timeout applies to each page
        if act.f == "point":
            await self._context.points.operate(self._kv, is_stored=act.option != "discard")
            return
        if act.f == "ledger":
            await self._context.transactions.operate(self._kv, act.option, act.keys, act.timeout_ms / 1000)
        elif act.f == "write burst":
            await self._write_burst(act)
        elif act.f == "strong burst":
            await self._strong_burst(act)
        elif len(act.keys) > 1:
            await self._make_many(act)
        else:
            await _CALLS[act.f](self, act, act.keys[0])
        if act.f == "lock":
            return  # holding and releasing a lock has no time limit while the holder is alive
        if act.f in ("promise", "expire", "outage", "aimed", "budgets", "sessions"):
            return  # they consist of several calls
        if act.option == "delete prefix":
            return  # its timeout applies to each page
        settles = act.option == "settle" or act.f in ("add", "join")
        calls = len(act.keys) + (SETTLE_MAX if settles else 0) + (act.f == "cas")
        took_s = self._loop.time() - begun_s
        if took_s > calls * (act.timeout_ms / 1000 + SLACK_S):
            fail_check("call exceeded its timeout", f"{self._name}: {act.f} of {act.keys[0]} took {took_s:.1f} s")

    def _store(self, act: Action) -> kvclient.Session:
        return self._session if act.in_session and self._session is not None else self._kv

    def _value(self) -> str:
        self._count += 1
        return f"{self._name}-{self._count}"

    # -- making one call and recording its outcome

    async def _record_outcome(
        self, index: int, key: str, call: Awaitable[Any], done: Callable[[Any], None]
    ) -> KvError | None:
        """Await a call and record its outcome; `done` records a success. Return the error that it raised, or None."""
        try:
            response = await call
        except (EtagMismatch, OperationRefused) as refusal:
            self._note(key, refusal.current)
            self._context.check_read(key, refusal.current, is_strong=True)
            current = refusal.current
            self._context.recorder.refused(
                index, self._context.history_value(current), current.etag if current else None
            )
            return refusal
        except KvError as error:
            if error.outcome == "not applied":
                self._context.recorder.fail(index, error.code)
            elif not (isinstance(error, OutcomeUnknown) and error.operation_id):
                self._context.recorder.info(index, error.code)
            return error
        done(response)
        return None

    async def _mutate(
        self,
        act: Action,
        key: str,
        f: Function,
        value: Value,
        call: Callable[[dict[str, Any]], Awaitable[Any]],
        etag: str | None = None,
    ) -> None:
        """Make a strong mutation. With the option "settle", retry under the same operation id until the outcome is
        known.
        """
        recorder = self._context.recorder
        session = self._session_name if act.in_session else ""
        index = recorder.invoke(self._name, f, key, value, etag=etag, ttl_ms=act.ttl_ms, session=session)
        options: dict[str, Any] = {"timeout": act.timeout_ms / 1000}
        if act.option == "named":
            try:
                options["operation_id"] = self._kv.new_operation_id(timeout=act.timeout_ms / 1000)
            except KvError as error:
                recorder.fail(index, error.code)
                return

        seen = self._seen.get(key, NO_VERSION)

        def done(item: kvclient.Item | None) -> None:
            if item is not None:
                self._context.check_written(act, key, item)
                self._check_order(key, item, seen)
                self._note(key, item)
            recorder.ok(index, item.value if item and f == "incr" else None, item.etag if item else None)

        for _ in range(SETTLE_MAX if act.option == "settle" else 1):
            unknown = await self._record_outcome(index, key, call(options), done)
            if not (isinstance(unknown, OutcomeUnknown) and unknown.operation_id):
                return
            options["operation_id"] = unknown.operation_id
            if not unknown.retryable:
                break
        recorder.info(index, "outcome-unknown")

    def _check_order(self, key: str, item: kvclient.Item, seen: Version) -> None:
        """Check that a write's version exceeds all that its client had seen before the call, unless
        purged (R7, R29).
        """
        if item.version <= seen and self._context.oracle.tombstones.version(self._context.row_key(key)) < seen:
            text = f"{version_text(item.version)} after {version_text(seen)}"
            fail_check("write is older than a version its client had seen", f"{self._name}, {key}: {text}")

    def _note(self, key: str, item: ReadResult) -> None:
        if item is not None:
            self._etags[key] = item.etag
            self._seen[key] = max(item.version, self._seen.get(key, item.version))
        else:
            self._etags.pop(key, None)

    # -- the calls

    async def put(self, act: Action, key: str) -> None:
        """Make a strong or eventual write."""
        value = self._value()
        if act.strong:
            write = self._mutate(act, key, "write", value, lambda options: self._put(act, key, value, **options))
            await (asyncio.gather(self.get(act, key), write) if act.max_age_ms else write)
        else:
            await self._write(act, key, value)

    def _put(self, act: Action, key: str, value: str, **options: Any) -> Awaitable[kvclient.Item]:
        if act.ttl_ms:
            options["ttl"] = act.ttl_ms / 1000
        return self._store(act).put(key, self._context.padded(value), consistency="strong", **options)

    async def create(self, act: Action, key: str) -> None:
        """Write the key if it is absent."""
        value = self._value()
        await self._mutate(
            act, key, "create", value, lambda options: self._put(act, key, value, create=True, **options)
        )

    async def cas(self, act: Action, key: str) -> None:
        """Compare-and-set against the last ETag that this client saw, reading first if needed. Create the key if
        absent.
        """
        if key not in self._etags:
            await self.get(act, key)
        etag = self._etags.get(key)
        if etag is None:
            await self.create(act, key)
            return
        value = self._value()
        await self._mutate(
            act, key, "cas", value, lambda options: self._put(act, key, value, etag=etag, **options), etag
        )

    async def delete(self, act: Action, key: str) -> None:
        """Make a strong or eventual delete."""
        if act.option == "delete prefix":
            await self._delete_prefix(act, key)
            return
        if not act.strong:
            await self._write(act, key, None)
            return
        await self._mutate(
            act, key, "delete", None, lambda options: self._store(act).delete(key, consistency="strong", **options)
        )

    async def _delete_prefix(self, act: Action, key: str) -> None:
        """Make an eventual delete through `delete_prefix`, whose listing supplies the timestamp (R107)."""
        recorder = self._context.recorder
        index = recorder.invoke(self._name, "delete", key, None, **self._context.promised(act)._asdict())
        timeout_s = act.timeout_ms / 1000
        try:  # without the pattern, "e4" would also delete "e41"
            if await self._kv.delete_prefix(key, match=key, consistency="eventual", w=_w(act), timeout=timeout_s):
                recorder.ok(index)
            else:
                recorder.fail(index, "not listed")
        except KvError as error:  # the listing may have failed after the delete
            recorder.info(index, error.code)

    async def drop(self, act: Action, key: str) -> None:
        """Delete the key, conditional on the last ETag that this client saw."""
        etag = self._etags.get(key)
        if etag is not None:
            await self._mutate(
                act, key, "delete", None, lambda options: self._kv.delete(key, etag=etag, **options), etag
            )

    async def both(self, act: Action, key: str) -> None:
        """Make two writes in one single-key transaction. Only the second may ever be visible."""
        first, second = self._context.padded(f"{self._name}-hidden"), self._value()
        steps = (kvclient.Put(first), kvclient.Put(self._context.padded(second)))
        await self._mutate(act, key, "write", second, lambda options: self._kv.transact(key, steps, **options))

    async def add(self, act: Action, key: str) -> None:
        """Run two concurrent `update` increments. The client combines them into one write, but each resolves its own
        outcome.
        """
        await asyncio.gather(*(self._add(act, key) for _ in range(2)))

    async def _add(self, act: Action, key: str) -> None:
        recorder = self._context.recorder
        index = recorder.invoke(self._name, "incr", key, 1)
        options: dict[str, Any] = {"timeout": act.timeout_ms / 1000}

        def done(item: kvclient.Item) -> None:
            if "operation_id" in options:  # a retry returns the current value, which others may have incremented
                recorder.ok(index)
                return
            self._context.oracle.check_strong_write(self._context.row_key(key), _stored_version(item.version))
            recorder.ok(index, item.value, item.etag)

        for _ in range(SETTLE_MAX):
            call = self._kv.update(key, lambda number: number + 1, default=0, **options)
            unknown = await self._record_outcome(index, key, call, done)
            if not isinstance(unknown, OutcomeUnknown):
                return
            options["operation_id"] = unknown.operation_id
            if not unknown.retryable:
                break
        recorder.info(index, "outcome-unknown")

    async def sum(self, act: Action, key: str) -> None:
        """Add a power of 4 that is unique for this key. Every fifth add sets a minimum that makes it fail."""
        number = self._context.adds[key]
        if number == ADDS_MAX:
            await self.get(act, key)
            return
        self._context.adds[key] += 1
        amount, least = 4**number, 4**ADDS_MAX if number % 5 == 4 else None
        await self._mutate(act, key, "incr", amount, lambda options: self._kv.add(key, amount, least=least, **options))

    async def promise(self, act: Action, key: str) -> None:
        """Run one pattern of the workload that mixes levels, TTLs and deletes."""
        await self._context.promises.workload.operate(self._kv, self._name, act.option, act.timeout_ms / 1000)

    async def expire(self, act: Action, key: str) -> None:
        """List two keys that have expired. Renew others through a new connection, which a fault steers to one node."""
        context, timeout_s = self._context, act.timeout_ms / 1000
        workload, steered = context.promises.workload, await self._connect()
        await asyncio.gather(
            renew_beside_a_cut(context.world, workload, steered, self._name, timeout_s, context.aimed.isolate),
            *(workload.operate(self._kv, self._name, "outlive", timeout_s) for _ in range(2)),
        )
        await steered.close()

    async def await_arrival(self, act: Action, key: str) -> None:
        """Wait until a node that has returned is storing a key that it missed."""
        await wait_for_arrival(self._context.world, act.timeout_ms / 1000)

    async def outage(self, act: Action, key: str) -> None:
        """Run that workload before, during and after the scenario's outage."""
        await self._context.promises.run_through_outage(self._kv, self._name)

    async def budgets(self, act: Action, key: str) -> None:
        """Fill and empty the stores that have a budget, around the scenario's outage."""
        await run_budgets(self._kv, self._context.promises.began_s)

    async def sessions(self, act: Action, key: str) -> None:
        """Write or delete many keys of a side store."""
        await run_sessions(self._kv, act, self._value())

    async def aimed(self, act: Action, key: str) -> None:
        """Start an episode that aims calls at a step of a background protocol."""
        self._observer = self._observer or await self._connect()
        self._episodes.append(asyncio.create_task(self._context.aimed.run_episode(self._kv, self._observer, act)))

    async def join(self, act: Action, key: str) -> None:
        """Run one CRDT operation."""
        await self._context.crdts.operate(self._kv, act, key)

    async def get(self, act: Action, key: str) -> None:
        """Make a strong, eventual, session or cached read."""
        recorder, consistency = self._context.recorder, _consistency(act)
        options: dict[str, Any] = {"consistency": consistency, "timeout": act.timeout_ms / 1000}
        r = None if act.strong or act.copies < 1 else act.copies
        if act.in_session or act.max_age_ms:
            session = self._session_name if act.in_session else ""
            old = act.max_age_ms
            index = recorder.invoke(self._name, "read", key, mode="eventual", session=session, max_age_ms=old)
            options |= {"consistency": "session" if act.in_session else "strong", "max_age": act.max_age_ms / 1000}
        else:
            index = recorder.invoke(self._name, "read", key, mode=consistency, copies=r)
        if options["consistency"] == "strong" and self._context.has_default_stores:
            del options["consistency"]  # the history expects the same of a default read (R265)
        call = self._store(act).get(key, r=r, **options)
        await self._record_outcome(index, key, call, lambda item: self._on_read(act, index, key, item))

    def _on_read(self, act: Action, index: int, key: str, item: ReadResult) -> None:
        self._context.check_read(key, item, is_strong=act.strong)
        self._note(key, item)
        self._context.recorder.ok(index, self._context.history_value(item), item.etag if item else None)

    async def watch(self, act: Action, key: str) -> None:
        """Start watching the key for the rest of the run."""
        watcher = Watcher(self._context, self._name, self._kv, key)
        self._context.watchers.append(watcher)
        self._watching.append(asyncio.create_task(watcher.main()))

    async def watch_prefix(self, act: Action, prefix: str) -> None:
        """Start watching a prefix of the store `act.option` for the rest of the run."""
        watcher = PrefixWatcher(self._context, self._name, self._kv, act.option, prefix)
        self._context.prefix_watchers.append(watcher)
        self._watching.append(asyncio.create_task(watcher.main()))

    async def canary(self, act: Action, key: str) -> None:
        """Check that a sick node does not affect this client."""
        await run_canary(self._kv, act, self._loop.time())

    async def lock(self, act: Action, key: str) -> None:
        """Acquire the lock if it becomes free in time, check it, and hold it for a while."""
        queue = self._context.locks.queue
        if queue is not None:
            queue.arrive(self._name, self._loop.time())
        with suppress(KvError):
            async with self._kv.lock(key, ttl=act.ttl_ms / 1000, wait=act.timeout_ms / 1000) as lease:
                if queue is not None:
                    queue.serve(self._name, self._loop.time())
                self._context.locks.enter(key, self._name, lease)
                until_ms = WALL_EPOCH_MS + (lease.lost.at_s - EPOCH_S) * 1000
                item = await self._kv.get(key, consistency="strong", timeout=act.ttl_ms / 1000)
                self._context.locks.check_key(key, self._name, lease, until_ms, item)
                if queue is not None:  # clearing a store must not reset its fencing tokens
                    await self._kv.delete(TOKENS, consistency="strong" if lease.token % 2 else "eventual")
                await asyncio.sleep(act.ttl_ms / 1000 * float(act.option))
        if queue is not None:
            queue.leave(self._name, self._loop.time())

    async def _write(self, act: Action, key: str, value: str | None) -> None:
        """Make a put at the eventual level, or a delete if `value` is None."""
        f: Function = "delete" if value is None else "write"
        recorder = self._context.recorder
        index = recorder.invoke(self._name, f, key, value, **self._context.promised(act)._asdict())
        options: dict[str, Any] = {
            "consistency": "eventual",
            "w": _w(act),
            "timeout": act.timeout_ms / 1000,
            "exactly_once": act.option == "once",
        }
        call: Awaitable[Any]
        if value is None:
            call = self._kv.delete(key, **options)
        else:
            call = self._kv.put(key, self._context.padded(value), **options)
        seen = self._seen.get(key, NO_VERSION)
        error = await self._record_outcome(index, key, call, lambda item: self._on_written(act, index, key, item, seen))
        if isinstance(error, OutcomeUnknown) and error.operation_id:  # it was sent as a strong write
            recorder.info(index, error.code)

    def _on_written(self, act: Action, index: int, key: str, item: kvclient.Item | None, seen: Version) -> None:
        if item is not None:
            self._context.check_written(act, key, item)
            self._check_order(key, item, seen)
            self._note(key, item)
        self._context.recorder.ok(index, etag=item.etag if item else None)

    # -- multi-key calls

    async def _make_many(self, act: Action) -> None:
        recorder, consistency, is_read = self._context.recorder, _consistency(act), act.f == "get"
        values = {key: None if is_read else self._value() for key in act.keys}
        f: Function = "read" if is_read else "write"
        mode, w = (consistency, None) if is_read else self._context.promised(act)
        indexes = {key: recorder.invoke(self._name, f, key, values[key], mode=mode, copies=w) for key in act.keys}
        options: dict[str, Any] = {"consistency": consistency, "timeout": act.timeout_ms / 1000}
        responses: dict[str, Any]
        seen = dict(self._seen)
        if is_read:
            responses = dict(await self._kv.get_many(act.keys, raise_errors=False, **options))
        elif act.option == "at once":
            responses = await self._put_at_once(values, act.timeout_ms / 1000)
        else:
            items = {key: self._context.padded(value or "") for key, value in values.items()}
            w_given = None if act.strong else _w(act)
            responses = dict(await self._kv.put_many(items, w=w_given, raise_errors=False, **options))
        for key, response in responses.items():
            index = indexes[key]
            if isinstance(response, KvError):
                if response.outcome == "not applied":
                    recorder.fail(index, response.code)
                else:
                    recorder.info(index, response.code)
            elif is_read:
                self._on_read(act, index, key, response)
            elif response is not None and not response.version:  # applied, but no node remembers the version
                recorder.ok(index)
            else:
                self._on_written(act, index, key, response, seen.get(key, NO_VERSION))

    async def _strong_burst(self, act: Action) -> None:
        """Make the strong calls that `option` lists, one for each key, at once, so that they share a frame."""
        pairs = zip(act.option.split(), act.keys, strict=False)  # shrinking may have removed keys
        await asyncio.gather(*(_CALLS[f](self, replace(act, f=f, keys=(key,), option=""), key) for f, key in pairs))

    async def _write_burst(self, act: Action) -> None:
        """Make concurrent eventual writes, which share a frame. Some are deletes, and some wait for one replica."""
        writes = [
            self._write(act if at % 3 else replace(act, copies=1), key, None if at % 4 == 3 else self._value())
            for at, key in enumerate(act.keys)
        ]
        await asyncio.gather(*writes)

    async def _put_at_once(self, values: dict[str, str | None], timeout: float) -> dict[str, Any]:
        """Write all `values` in one transaction. Return each key's item, or the error for every key."""
        steps = {key: kvclient.Put(self._context.padded(value or ""), create=False) for key, value in values.items()}
        try:
            return dict(await self._kv.transact(steps, timeout=timeout))
        except KvError as error:
            return dict.fromkeys(values, error)


def _stored_version(version: Version) -> Version:
    """Return the version that was finally stored, given that of a value that may have been replaced in
    the same write.
    """
    if len(version) == VERSION_BYTES:
        return version
    return Version((int.from_bytes(version[:VERSION_BYTES], "big") + 1).to_bytes(VERSION_BYTES, "big"))


def _consistency(act: Action) -> Consistency:
    return "strong" if act.strong else "eventual"


def _copies(act: Action) -> int | None:
    """Return the W of an eventual write, as the history records it."""
    return 0 if act.copies < 0 else act.copies or None


def _w(act: Action) -> Any:
    """Return the `w` argument for the client call."""
    return "any" if act.copies < 0 else act.copies or None


_CALLS: Final[dict[str, Callable[[Worker, Action, str], Awaitable[None]]]] = {
    "put": Worker.put,
    "get": Worker.get,
    "cas": Worker.cas,
    "create": Worker.create,
    "delete": Worker.delete,
    "drop": Worker.drop,
    "both": Worker.both,
    "add": Worker.add,
    "watch": Worker.watch,
    "watch prefix": Worker.watch_prefix,
    "canary": Worker.canary,
    "lock": Worker.lock,
    "sum": Worker.sum,
    "join": Worker.join,
    "promise": Worker.promise,
    "expire": Worker.expire,
    "await arrival": Worker.await_arrival,
    "outage": Worker.outage,
    "aimed": Worker.aimed,
    "budgets": Worker.budgets,
    "sessions": Worker.sessions,
}
