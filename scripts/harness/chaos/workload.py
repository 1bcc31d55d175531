"""The chaos workload: clients that run strong, conditional and eventual operations and record a history.

Half of the clients connect to a single node, so that every node coordinates requests, including an isolated one. The
others use normal `kvclient` routing. Within each half, some clients use only strong operations, some wait for one
replica (to show what remains available when strong operations fail), and some wait for up to three replicas.
Further clients run `txn_workload` and `promise_workload`. See docs/development/testing.md.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import kvclient
from kvclient import Kv, KvError, OutcomeUnknown
from kvclient.net.addressing.addresses import parse_seeds
from kvclient.net.routing.pool import ConnectionPool
from kvclient.options import Options
from kvnode.testing.checker.operation import Function, Mode
from scripts.harness.aimed_workload import AimedWorkload
from scripts.harness.call_log import CallLog, Level
from scripts.harness.chaos import evicting
from scripts.harness.chaos.cluster import CACHE, GC_GRACE_S, ChaosCluster
from scripts.harness.chaos.cpu_pressure import Cpu, cpu
from scripts.harness.chaos.crdt_check import Observation
from scripts.harness.chaos.keys import Key, Keys, Kind, store_for_key
from scripts.harness.checkers.tokens import operand
from scripts.harness.promise_workload import PATTERNS, PromiseWorkload
from scripts.harness.txn_workload import ACCOUNTS, CALLS, TxnWorkload

Mix = dict[Kind, dict[str, int]]
"""Relative weights of the operations, for each kind of key."""
TIMEOUT_S: Final = 3.0
SHORT_TIMEOUT_S: Final = 0.25
"""Timeout for one in `SHORT_TIMEOUT_ONE_IN` operations, so that faults shorter than `TIMEOUT_S` cause
unknown outcomes.
"""
SHORT_TIMEOUT_ONE_IN: Final = 10
SETTLE_TIMEOUT_S: Final = 2.0
PAUSE_S: Final = 0.1
TXN_CLIENTS: Final = 3
"""Number of clients that run multi-key transactions."""
PROMISE_CLIENTS: Final = 3
"""Number of clients that mix levels, TTLs and deletes on a few keys."""
PROMISE_KEYS_S: Final = GC_GRACE_S / 4
"""How long these clients use a key."""
LISTS_AGE: Final = 300
"""Number of transactions after which the transaction clients switch to new list keys."""
BURSTS: Final = (1, 1, 1, 1, 8)
"""Choices for the number of concurrent operations per client. Bursts make a stall or crash affect
several operations.
"""
FINAL_TIMEOUT_S: Final = 5.0
"""Timeout of a final read on an idle machine. It is multiplied by the CPU slowdown, up to `FINAL_TIMEOUT_S_MAX`."""
FINAL_TIMEOUT_S_MAX: Final = 60.0
REPAIR_S: Final = 1.0
"""Time allowed for read repairs to reach the replicas."""
FINAL_READS_IN_FLIGHT: Final = 16
_LEVELS: Final[dict[Mode, Level]] = {"eventual": "eventual", "strong": "strong"}


_timeout: ContextVar[float] = ContextVar("timeout", default=TIMEOUT_S)
"""The timeout of the current operation."""


class FailedOperation(NamedTuple):
    """An operation that failed or had an unknown outcome although it ran with the full timeout."""

    at_ns: int
    message: str
    needs_majority_only: bool = True
    """Whether it was a strong single-key operation from a client connected to all nodes, which needs
    only a majority.
    """


class ClientProfile(NamedTuple):
    """The operation mix and the eventual quorum sizes that a client uses."""

    mix: Mix
    copies: tuple[int, ...] = (1,)
    """Choices for the number of replicas that an eventual operation waits for."""


_STRONG: Final[Mix] = {
    "register": {"read": 35, "write": 25, "cas": 25, "create": 5, "delete": 10},
    "counter": {"incr": 65, "read": 35},
    "mixed": {"read": 40, "write": 30, "cas": 20, "delete": 10},
}
_EVENTUAL: Final[Mix] = {
    "mixed": {"eventual write": 50, "eventual read": 45, "eventual delete": 5},
    "eventual": {"eventual write": 45, "eventual read": 45, "eventual delete": 10},
    "counters": {"eventual add": 69, "add": 30, "clear": 1},
    "sets": {"eventual add": 69, "add": 30, "clear": 1},
}
STRONG: Final = ClientProfile(_STRONG)
PROFILES: Final = (STRONG, ClientProfile(_EVENTUAL), STRONG, ClientProfile(_EVENTUAL, (1, 1, 1, 2, 2, 3)))


class SingleNodePool(ConnectionPool):
    """A client connection pool that connects only to its seed node and ignores the other nodes that it discovers."""

    def _maintain(self, address: Any) -> None:
        if address in self.seeds.addresses:
            super()._maintain(address)


async def connect_to(address: str) -> Kv:
    """Return a client that connects only to the node at `address`."""
    return Kv(await SingleNodePool.open(parse_seeds([address]), TIMEOUT_S), Options(timeout=TIMEOUT_S))


class Client:
    """A closed-loop client that runs one operation or a burst of operations, pauses briefly, and repeats."""

    def __init__(
        self,
        name: str,
        kv: Kv,
        keys: Keys,
        recorder: CallLog,
        rng: random.Random,
        *,
        profile: ClientProfile,
        node: str = "",
    ) -> None:
        self.name = name
        self._mix, self._copies = profile
        self._kv = kv
        self._keys = keys
        self._recorder = recorder
        self._rng = rng
        self._node = node
        self.failures: list[FailedOperation] = []
        self._written = 0
        self._etags: dict[str, str | None] = {}
        """The ETag that this client last saw for each key, or None if the key was absent."""

    async def run(self, stop: asyncio.Event, go: asyncio.Event, stays: Callable[[], bool] = lambda: True) -> None:
        """Run operations until `stop` is set or `stays()` is false, pausing while `go` is clear.

        Operations in flight are always completed.
        """
        while not stop.is_set() and stays():
            await go.wait()
            await asyncio.gather(*(self._one() for _ in range(self._rng.choice(BURSTS))))
            await asyncio.sleep(PAUSE_S * self._rng.random() * 2)

    async def _one(self) -> None:
        _timeout.set(TIMEOUT_S if self._rng.randrange(SHORT_TIMEOUT_ONE_IN) else SHORT_TIMEOUT_S)
        kind = self._rng.choice(list(self._mix))
        shares = self._mix[kind]
        (what,) = self._rng.choices(list(shares), list(shares.values()))
        key = self._keys.draw(kind, self._rng)
        if key is not None:
            try:
                await self._do(key, what)
            finally:
                self._keys.release(key)

    async def _do(self, key: Key, what: str) -> None:
        match what:
            case "read":
                await self._read(key, "strong")
            case "eventual read":
                await self._read(key, "eventual")
            case "write" | "eventual write":
                await self._write(key, "eventual" if what.startswith("eventual") else "strong")
            case "delete" | "eventual delete":
                await self._delete(key, "eventual" if what.startswith("eventual") else "strong")
            case "cas" | "create":
                await self._first_write(key)
            case "incr":
                await self._increment(key)
            case "add" | "eventual add":
                await self._add(key, "eventual" if what.startswith("eventual") else "strong")
            case "clear":
                await self._clear(key)

    def _value(self) -> str:
        self._written += 1
        return f"{self.name}-{self._written}"

    # -- operations

    async def _read(self, key: Key, mode: Mode) -> None:
        options: dict[str, Any] = {"consistency": mode, "timeout": _timeout.get()}
        if mode == "eventual":
            options["r"] = self._rng.choice(self._copies)
        with self._recorded(key, "read", mode=mode, copies=options.get("r", 0)) as index:
            self._recorder.returned(index, await self._kv.get(key.name, **options))

    async def _write(self, key: Key, mode: Mode) -> None:
        value, options = self._value(), self._eventually()
        with self._recorded(key, "write", value, mode=mode, copies=options["w"]) as index:
            if mode == "eventual":
                item = await self._kv.put(key.name, value, consistency=mode, **options)
            else:
                item = await self._with_retry(lambda **id: self._kv.put(key.name, value, consistency=mode, **id))
            self._recorder.ok(index, etag=item.etag)

    async def _first_write(self, key: Key) -> None:
        etag = self._etags.get(key.name)
        value = self._value()
        checks: dict[str, Any] = {"etag": etag} if etag else {"create": True}
        with self._recorded(key, "cas" if etag else "create", value, etag=etag) as index:
            item = await self._with_retry(lambda **id: self._kv.put(key.name, value, **checks, **id))
            self._recorder.ok(index, etag=item.etag)

    async def _delete(self, key: Key, mode: Mode) -> None:
        options = self._eventually()
        with self._recorded(key, "delete", mode=mode, copies=options["w"]) as index:
            if mode == "eventual":
                await self._kv.delete(key.name, consistency=mode, **options)
            else:
                await self._with_retry(lambda **id: self._kv.delete(key.name, consistency=mode, **id))
            self._recorder.ok(index)

    async def _increment(self, key: Key) -> None:
        """Increment a counter with either `add` or `update`, so that the two can race on one key."""
        step = self._rng.randrange(1, 4)
        with self._recorded(key, "incr", step) as index:
            if self._rng.random() < 0.5:
                item = await self._with_retry(lambda **id: self._kv.add(key.name, step, **id))
            else:
                item = await self._kv.update(key.name, lambda count: count + step, default=0, timeout=_timeout.get())
            self._recorder.returned(index, item)

    async def _add(self, key: Key, mode: Mode) -> None:
        """Add a unique token to a CRDT key, and record the outcome and the returned value."""
        store, crdt_history = self._kv.store(store_for_key(key.name)), self._keys.crdt_history[key.name]
        token, required = crdt_history.begin(), crdt_history.chosen
        what, options = operand(store.type, token), self._eventually()
        call_ns = time.monotonic_ns()
        try:
            if mode == "eventual":
                item = await store.add(key.name, what, **options)
            else:
                item = await self._with_retry(lambda **id: store.add(key.name, what, consistency=mode, **id))
        except KvError as error:
            self._record_failure(f"add to {key.name}", error)
            crdt_history.outcomes[token] = error.outcome
            return
        crdt_history.outcomes[token] = "applied"
        if mode == "eventual" and options["w"] is None:  # the default W is a majority
            crdt_history.chosen |= {token}
        if mode == "eventual" and options["w"] == 1:
            crdt_history.single_copy[token] = self._node, call_ns, time.monotonic_ns()
        must = {token}
        if mode == "strong":
            must |= required
            crdt_history.chosen |= {token}
        crdt_history.observations.append(Observation(f"the reply to operation {token}", item.value, frozenset(must)))

    async def _clear(self, key: Key) -> None:
        """Delete a CRDT key with a strong delete."""
        store, crdt_history = self._kv.store(store_for_key(key.name)), self._keys.crdt_history[key.name]
        observed = crdt_history.chosen
        try:
            await self._with_retry(lambda **id: store.delete(key.name, consistency="strong", **id))
        except KvError as error:
            self._record_failure(f"delete of {key.name}", error)
            crdt_history.on_delete(observed, error.outcome)
        else:
            crdt_history.on_delete(observed, "applied")

    async def _with_retry(self, call: Callable[..., Awaitable[Any]]) -> Any:
        """Run `call`. If its outcome is unknown, retry it once with the same operation id in half of the cases."""
        try:
            return await call(timeout=_timeout.get())
        except OutcomeUnknown as error:
            if not (error.operation_id and error.retryable and self._rng.random() < 0.5):
                raise
            return await call(operation_id=error.operation_id, timeout=SETTLE_TIMEOUT_S)

    def _eventually(self) -> dict[str, Any]:
        """Draw the options of a write at the eventual level. With `w = "majority"`, the default replaces a W of 2."""
        log, w = self._recorder, self._rng.choice(self._copies)
        is_default = log.w_is_majority and w == 2
        return {"w": None if is_default else w, "timeout": _timeout.get()}

    # -- recording

    def _record_failure(self, what: str, error: KvError, *, needs_majority_only: bool = False) -> None:
        if _timeout.get() == TIMEOUT_S:
            message = f"{what}: {error.outcome}: {error}"
            self.failures.append(FailedOperation(time.monotonic_ns(), message, needs_majority_only))

    @contextmanager
    def _recorded(
        self,
        key: Key,
        f: Function,
        value: str | int | None = None,
        *,
        etag: str | None = None,
        mode: Mode = "strong",
        copies: int | None = None,
    ) -> Iterator[int]:
        """Record an operation as `CallLog.calling` does, and remember the ETag or the failure with which it ends."""
        fields = {"etag": etag, "node": self._node, "copies": copies if mode == "eventual" else None}
        with self._recorder.calling(self.name, f, {key.name: value}, _LEVELS[mode], **fields) as (index,):
            yield index
        operation = self._recorder[index]
        if operation.is_ok:
            self._etags[key.name] = operation.saw_etag
            return
        if operation.status == "info":
            key.unknown += 1
        error = self._recorder.failures[-1].error
        is_for_majority = operation.is_strong and (mode == "strong" or copies is None)
        self._record_failure(f"{f} of {key.name}", error, needs_majority_only=is_for_majority and not self._node)


def _final_timeout_s() -> float:
    return min(FINAL_TIMEOUT_S * cpu().slowdown(Cpu()), FINAL_TIMEOUT_S_MAX)


class FailedRead(NamedTuple):
    """A read that failed after all faults had been removed."""

    key: str
    mode: Mode
    node: str
    """The node that the read was sent to, or "" if the client could use any node."""
    error: str


@dataclass
class Load:
    """Runs all clients of a chaos run and collects their results."""

    cluster: ChaosCluster
    recorder: CallLog
    rng: random.Random
    keys: Keys = field(default_factory=Keys)
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    go: asyncio.Event = field(default_factory=asyncio.Event)
    failed_reads: list[FailedRead] = field(default_factory=list)
    """The reads that failed after all faults had been removed."""
    failures: list[FailedOperation] = field(default_factory=list)
    ledger: TxnWorkload = field(default_factory=lambda: TxnWorkload(time.monotonic))
    txn_violation: str = ""
    """Why the multi-key transactions are not serializable, or "" if they are."""
    promises: PromiseWorkload = field(init=False)
    aimed: AimedWorkload = field(init=False)
    """It runs only if the cluster has a store that evicts."""
    _others_in_flight: int = 0
    _others_idle: asyncio.Event = field(default_factory=asyncio.Event)
    """Set while neither a multi-key transaction nor a pattern of `promises` is in flight."""

    def __post_init__(self) -> None:
        epoch_s, rng = time.time() - time.monotonic(), random.Random(self.rng.getrandbits(64))
        replicas, w_is_majority = self.cluster.replicas, self.cluster.w_is_majority
        self.promises = PromiseWorkload(
            time.monotonic, epoch_s, rng, replicas, PROMISE_KEYS_S, w_is_majority=w_is_majority
        )
        log = CallLog(time.monotonic, replicas, w_is_majority=w_is_majority)
        self.aimed = AimedWorkload(log, rng, TIMEOUT_S, has_stand_ins=True)

    async def run(self, clients: int) -> None:
        """Run `clients` single-key clients and those of the other workloads until `stop` is set."""
        self.go.set()
        async with asyncio.TaskGroup() as group:
            for number in range(clients):
                group.create_task(self._client(number))
            for _ in range(TXN_CLIENTS):
                group.create_task(self._txn_client(random.Random(self.rng.getrandbits(64))))
            for number in range(PROMISE_CLIENTS):
                group.create_task(self._promise_client(f"p{number}", random.Random(self.rng.getrandbits(64))))
            if CACHE in self.cluster.config.stores:
                group.create_task(self._aimed_client(random.Random(self.rng.getrandbits(64))))

    async def _aimed_client(self, rng: random.Random) -> None:
        async with await self._connected("") as kv, await self._connected("") as observer:
            await evicting.run_episodes(self.aimed, kv, observer, rng, self.go, self.stop)

    async def _client(self, number: int) -> None:
        """Run one client. Odd-numbered clients are pinned to one node, and move to another if that node leaves.

        Clients are spread over the nodes round-robin, and each pass over the nodes uses the next profile.
        """
        count = len(self.cluster.names)
        profile = PROFILES[number // 2 // count % len(PROFILES)]
        rng = random.Random(self.rng.getrandbits(64))
        generations = itertools.count()
        while not self.stop.is_set():
            names, generation = self.cluster.names, next(generations)
            node = names[number // 2 % len(names)] if number % 2 else ""
            address = node and self.cluster.address(node)
            name = f"c{number}.{generation}" if generation else f"c{number}"
            try:
                kv = await self._connected(node)
            except KvError:
                await asyncio.sleep(PAUSE_S)
                continue
            async with kv:
                client = Client(name, kv, self.keys, self.recorder, rng, profile=profile, node=node)
                client.failures = self.failures
                await client.run(self.stop, self.go, partial(self._is_there, node, address))

    async def _txn_client(self, rng: random.Random) -> None:
        """Run multi-key transactions until stopped, switching to new list keys before the lists grow too long."""
        async with await self._connected("") as kv:
            while not self.stop.is_set():
                await self.go.wait()
                what, epoch = rng.choice(CALLS), len(self.ledger.transactions) // LISTS_AGE
                lists = [f"ledger/{epoch}/{number}" for number in range(4)]
                keys = rng.sample(ACCOUNTS, 2) if what in ("move", "balance") else rng.sample(lists, rng.randint(2, 3))
                await self._counted(self.ledger.operate(kv, what, tuple(keys), TIMEOUT_S))
                await asyncio.sleep(PAUSE_S * rng.random() * 2)

    async def _promise_client(self, name: str, rng: random.Random) -> None:
        """Run patterns of `promises`, two at a time, until stopped. More keys are handed over than are taken over, so
        that some wait until a fault has ended.
        """

        async def repeat(kv: Kv) -> None:
            while not self.stop.is_set():
                await self.go.wait()
                await self._counted(self.promises.operate(kv, name, rng.choice((*PATTERNS, "hand over")), TIMEOUT_S))
                await asyncio.sleep(PAUSE_S * rng.random() * 4)

        async with await self._connected("") as kv:
            await asyncio.gather(repeat(kv), repeat(kv))

    async def _counted(self, work: Awaitable[None]) -> None:
        """Await `work`, and make `hold` wait for it."""
        self._others_in_flight += 1
        self._others_idle.clear()
        await work
        self._others_in_flight -= 1
        if not self._others_in_flight:
            self._others_idle.set()

    def _is_there(self, node: str, address: str) -> bool:
        """Return whether `node` is still a member at `address`. One that leaves and joins again gets another port."""
        return not node or (node in self.cluster.names and self.cluster.address(node) == address)

    async def hold(self) -> None:
        """Pause all clients and wait for their operations to finish. Setting `go` resumes them."""
        self.go.clear()
        await self.keys.idle.wait()
        await self._others_idle.wait()

    async def _connected(self, node: str) -> Kv:
        if node:
            return await connect_to(self.cluster.address(node))
        return await kvclient.connect([self.cluster.address(name) for name in self.cluster.names], timeout=TIMEOUT_S)

    async def read_without_repair(self) -> None:
        """Read every key from each node with r=1, which contacts no other replica and so triggers no read repair."""
        for name in self.cluster.names:
            async with await self._connected(name) as kv:
                await self._read_all(kv, self.keys.recorded, name, [("eventual", 1)])
                await self._read_added(kv, name)

    async def read_finally(self) -> None:
        """Repair every key with a strong read and a read of all replicas, then read it from each node in both modes.

        Keys whose repair reads failed are skipped, because their replicas may still differ.
        """
        keys = self.keys.recorded
        async with await self._connected("") as kv:
            self.txn_violation = await self.ledger.verify(
                partial(kv.get, consistency="strong", timeout=_final_timeout_s())
            )
            await self._read_promised(kv)
            await self.aimed.read_finally(kv, _final_timeout_s())
            await self._read_all(kv, keys, "", [("strong", None), ("eventual", self.cluster.replicas)])
        await asyncio.sleep(REPAIR_S)
        failed = {failed_reads.key for failed_reads in self.failed_reads}
        for name in self.cluster.names:
            async with await self._connected(name) as kv:
                repaired = [key for key in keys if key not in failed]
                await self._read_all(kv, repaired, name, [("strong", None), ("eventual", 1)])

    async def _read_promised(self, kv: Kv) -> None:
        keys = iter(self.promises.keys)

        async def read_some() -> None:
            for key in keys:
                if not (call := await self.promises.read_finally(kv, key, _final_timeout_s())).is_ok:
                    self.failed_reads.append(FailedRead(key, "strong", "", call.error))

        await asyncio.gather(*(read_some() for _ in range(FINAL_READS_IN_FLIGHT)))

    async def _read_added(self, kv: Kv, node: str) -> None:
        for key, crdt_history in self.keys.crdt_history.items():
            try:
                item = await kv.store(store_for_key(key)).get(
                    key, consistency="eventual", r=1, timeout=_final_timeout_s()
                )
            except KvError as error:
                self.failed_reads.append(FailedRead(key, "eventual", node, str(error)))
            else:
                crdt_history.final_values[node] = item and item.value

    async def _read_all(self, kv: Kv, keys: list[str], node: str, ways: list[tuple[Mode, int | None]]) -> None:
        client, log = f"final {node}", self.recorder
        limit = asyncio.Semaphore(FINAL_READS_IN_FLIGHT)

        async def read(key: str, mode: Mode, r: int | None) -> None:
            with log.calling(client, "read", {key: None}, _LEVELS[mode], node=node, is_final=bool(node)) as (index,):
                log.returned(index, await kv.get(key, consistency=mode, r=r, timeout=_final_timeout_s()))
            if not log[index].is_ok:
                self.failed_reads.append(FailedRead(key, mode, node, log[index].error))

        async def one(key: str) -> None:
            async with limit:
                for mode, r in ways:
                    await read(key, mode, r)

        await asyncio.gather(*map(one, keys))
