"""Clients that never stop: strong, first-write and eventual operations on keys of six kinds, every one recorded.

Decides: what is asked, how often, of whom, and how an answer becomes a line of the history (docs/testing.md, section
1). Leaves to others: the recorder (`checkers.history`) and the verdict.

Half of the clients know one node only, as if they lived beside it: so every node coordinates, also the one that is cut
off.  The others find their way as any user of `kvclient` does.  Of either half, some want everything strong, some are
content with one replica, so that one sees what goes on where strong operations cannot, and some ask for up to all.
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
from kvclient import Item, Kv, KvError
from kvclient.errors import EtagMismatch, OutcomeUnknown
from kvclient.net.addresses import parse_seeds
from kvclient.net.pool import ConnectionPool as Links
from kvclient.options import Options
from scripts.harness.chaos.cluster import Cluster
from scripts.harness.chaos.cpu_pressure import Cpu, cpu
from scripts.harness.chaos.crdt_check import Shown
from scripts.harness.chaos.keys import Key, Keys, Kind, store_of
from scripts.harness.checkers.history import Recorder
from scripts.harness.checkers.operation import Function, Mode
from scripts.harness.checkers.tokens import operand
from scripts.harness.txn_workload import ACCOUNTS, CALLS, TxnWorkload

Mix = dict[Kind, dict[str, int]]
"""How often what is asked, of each kind of key."""
TIMEOUT_S: Final = 3.0
IMPATIENT_S: Final = 0.25
"""What one operation in `IMPATIENT_ONE_IN` waits: so outcomes stay unknown under faults that `TIMEOUT_S` outlasts."""
IMPATIENT_ONE_IN: Final = 10
SETTLE_TIMEOUT_S: Final = 2.0
PAUSE_S: Final = 0.1
TRADERS: Final = 3
"""Clients that make transactions over several keys."""
LISTS_AGE: Final = 300
"""After so many transactions there are new lists."""
BURSTS: Final = (1, 1, 1, 1, 8)
"""How many operations a client has in flight at once, each as often: whatever hangs or dies meets several."""
FINAL_TIMEOUT_S: Final = 5.0
"""What a read at rest may take on an idle machine; on a busy one as many times longer as it is slower, to a limit."""
FINAL_TIMEOUT_S_MAX: Final = 60.0
REPAIR_S: Final = 1.0
"""Repairs that reads have set off are on their way for so long."""
FINAL_READS_IN_FLIGHT: Final = 16


_timeout: ContextVar[float] = ContextVar("timeout", default=TIMEOUT_S)
"""What the present operation waits."""


class Complaint(NamedTuple):
    """An operation that failed, or has an unknown outcome, though its client waited."""

    at_ns: int
    words: str
    needs_majority_only: bool = True
    """It was a strong one on a single register, and its client knew every node."""


class Temper(NamedTuple):
    """What a client asks for."""

    mix: Mix
    copies: tuple[int, ...] = (1,)
    """How many replicas an eventual operation waits for."""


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
STRONG: Final = Temper(_STRONG)
TEMPERS: Final = (STRONG, Temper(_EVENTUAL), STRONG, Temper(_EVENTUAL, (1, 1, 1, 2, 2, 3)))


class OneNode(Links):
    """A client's links if it knows one node only, and never gets to know another."""

    def _maintain(self, address: Any) -> None:
        if address in self.seeds.addresses:
            super()._maintain(address)


async def connect_to(address: str) -> Kv:
    """Connect to one node for good."""
    return Kv(await OneNode.open(parse_seeds([address]), TIMEOUT_S), Options(timeout=TIMEOUT_S))


class Client:
    """One closed loop: an operation or some at once, a short pause, the next."""

    def __init__(
        self, name: str, kv: Kv, keys: Keys, recorder: Recorder, rng: random.Random, *, temper: Temper, node: str = ""
    ) -> None:
        self.name = name
        self._mix, self._copies = temper
        self._kv = kv
        self._keys = keys
        self._recorder = recorder
        self._rng = rng
        self._node = node
        self.alone: set[int] = set()
        """Of its operations, by index, the eventual writes that waited for one disk only."""
        self.complaints: list[Complaint] = []
        self._written = 0
        self._etags: dict[str, str] = {}

    async def run(self, stop: asyncio.Event, go: asyncio.Event, stays: Callable[[], bool] = lambda: True) -> None:
        """Go on until told to stop, while `go` is set, and as long as `stays`; what was begun is finished."""
        while not stop.is_set() and stays():
            await go.wait()
            await asyncio.gather(*(self._one() for _ in range(self._rng.choice(BURSTS))))
            await asyncio.sleep(PAUSE_S * self._rng.random() * 2)

    async def _one(self) -> None:
        _timeout.set(TIMEOUT_S if self._rng.randrange(IMPATIENT_ONE_IN) else IMPATIENT_S)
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

    # -- one operation each

    async def _read(self, key: Key, mode: Mode) -> None:
        options: dict[str, Any] = {"consistency": mode, "timeout": _timeout.get()}
        if mode == "eventual":
            options["r"] = self._rng.choice(self._copies)
        with self._recorded(key, "read", mode=mode) as record:
            record.item(await self._kv.get(key.name, **options))

    async def _write(self, key: Key, mode: Mode) -> None:
        value, options = self._value(), self._eventually()
        with self._recorded(key, "write", value, mode=mode, copies=options["w"]) as record:
            if mode == "eventual":
                record.made(await self._kv.put(key.name, value, consistency=mode, **options))
            else:
                record.made(await self._settled(lambda **id: self._kv.put(key.name, value, consistency=mode, **id)))

    async def _first_write(self, key: Key) -> None:
        etag = self._etags.get(key.name)
        value = self._value()
        checks: dict[str, Any] = {"etag": etag} if etag else {"create": True}
        with self._recorded(key, "cas" if etag else "create", value, etag=etag) as record:
            record.made(await self._settled(lambda **id: self._kv.put(key.name, value, **checks, **id)))

    async def _delete(self, key: Key, mode: Mode) -> None:
        options = self._eventually()
        with self._recorded(key, "delete", mode=mode, copies=options["w"]) as record:
            if mode == "eventual":
                await self._kv.delete(key.name, consistency=mode, **options)
            else:
                await self._settled(lambda **id: self._kv.delete(key.name, consistency=mode, **id))
            record.done()

    async def _increment(self, key: Key) -> None:
        """Count by `add` or by `update`, which may meet at one key."""
        step = self._rng.randrange(1, 4)
        with self._recorded(key, "incr", step) as record:
            if self._rng.random() < 0.5:
                record.item(await self._settled(lambda **id: self._kv.add(key.name, step, **id)))
                return
            record.item(await self._kv.update(key.name, lambda count: count + step, default=0, timeout=_timeout.get()))

    async def _add(self, key: Key, mode: Mode) -> None:
        """Add what nobody else adds to a value that merges, at whatever side of a partition this client is."""
        store, added = self._kv.store(store_of(key.name)), self._keys.added[key.name]
        token, sure = added.begin(), added.chosen
        what, options = operand(store.type, token), self._eventually()
        call_ns = time.monotonic_ns()
        try:
            if mode == "eventual":
                item = await store.add(key.name, what, **options)
            else:
                item = await self._settled(lambda **id: store.add(key.name, what, consistency=mode, **id))
        except KvError as error:
            self._complain(f"add to {key.name}", error)
            added.outcomes[token] = error.outcome
            return
        added.outcomes[token] = "applied"
        if mode == "eventual" and options["w"] == 1:
            added.alone[token] = self._node, call_ns, time.monotonic_ns()
        must = {token}
        if mode == "strong":
            must |= sure
            added.chosen |= {token}
        added.answers.append(Shown(f"the answer to operation {token}", item.value, frozenset(must)))

    async def _clear(self, key: Key) -> None:
        """Delete a value that merges."""
        store, added = self._kv.store(store_of(key.name)), self._keys.added[key.name]
        met = added.chosen
        try:
            await self._settled(lambda **id: store.delete(key.name, consistency="strong", **id))
        except KvError as error:
            self._complain(f"delete of {key.name}", error)
            added.on_delete(met, error.outcome)
        else:
            added.on_delete(met, "applied")

    async def _settled(self, call: Callable[..., Awaitable[Any]]) -> Any:
        """Call; ask every second unknown outcome again under its operation id."""
        try:
            return await call(timeout=_timeout.get())
        except OutcomeUnknown as error:
            if not (error.operation_id and error.retryable and self._rng.random() < 0.5):
                raise
            return await call(operation_id=error.operation_id, timeout=SETTLE_TIMEOUT_S)

    def _eventually(self) -> dict[str, Any]:
        return {"w": self._rng.choice(self._copies), "timeout": _timeout.get()}

    # -- the record of it

    def _complain(self, what: str, error: KvError, *, needs_majority_only: bool = False) -> None:
        if _timeout.get() == TIMEOUT_S:
            words = f"{what}: {error.outcome}: {error}"
            self.complaints.append(Complaint(time.monotonic_ns(), words, needs_majority_only))

    @contextmanager
    def _recorded(
        self,
        key: Key,
        f: Function,
        value: str | int | None = None,
        *,
        etag: str | None = None,
        mode: Mode = "strong",
        copies: int = 0,
    ) -> Iterator[_Record]:
        """Record the invocation, then what becomes of it."""
        index = self._recorder.invoke(self.name, f, key.name, value, etag=etag, mode=mode, node=self._node)
        if mode == "eventual" and copies == 1:
            self.alone.add(index)
        record = _Record(self._recorder, index)
        try:
            yield record
        except EtagMismatch as lost:
            record.lost(lost.current)
        except KvError as error:
            self._complain(f"{f} of {key.name}", error, needs_majority_only=mode == "strong" and not self._node)
            if error.outcome == "unknown" and f != "read":
                key.unknown += 1
                self._recorder.info(index, str(error))
            else:
                self._recorder.fail(index, str(error))
        if record.etag:
            self._etags[key.name] = record.etag
        elif record.is_absent:
            self._etags.pop(key.name, None)


class _Record:
    """The completion of one operation."""

    def __init__(self, recorder: Recorder, index: int) -> None:
        self._recorder = recorder
        self._index = index
        self.etag = ""
        self.is_absent = False

    def item(self, item: Item | None) -> None:
        """What a read or an increment showed."""
        self._look_at(item)
        self._recorder.ok(self._index, None if item is None else item.value, self.etag or None)

    def made(self, item: Item) -> None:
        """The item that a write became."""
        self._look_at(item)
        self._recorder.ok(self._index, etag=item.etag)

    def lost(self, current: Item | None) -> None:
        """What stood there when a check failed."""
        self._look_at(current)
        self._recorder.refused(self._index, None if current is None else current.value, self.etag or None)

    def done(self) -> None:
        """A delete took effect."""
        self.is_absent = True
        self._recorder.ok(self._index)

    def _look_at(self, item: Item | None) -> None:
        self.etag = "" if item is None else item.etag
        self.is_absent = item is None


def _patience_s() -> float:
    return min(FINAL_TIMEOUT_S * cpu().slowness(Cpu()), FINAL_TIMEOUT_S_MAX)


class Unread(NamedTuple):
    """A read that failed although nothing was wrong any more."""

    key: str
    mode: Mode
    node: str
    """Or nothing: of any node."""
    error: str


@dataclass
class Load:
    """All clients of a run, and what they leave."""

    cluster: Cluster
    recorder: Recorder
    rng: random.Random
    keys: Keys = field(default_factory=Keys)
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    go: asyncio.Event = field(default_factory=asyncio.Event)
    unread: list[Unread] = field(default_factory=list)
    """What could not be read although nothing was wrong any more."""
    alone: set[int] = field(default_factory=set)
    complaints: list[Complaint] = field(default_factory=list)
    ledger: TxnWorkload = field(default_factory=lambda: TxnWorkload(time.monotonic))
    disorder: str = ""
    """Why what transactions over several keys were told has no order; "": it has one."""
    _trading: int = 0
    _traded: asyncio.Event = field(default_factory=asyncio.Event)
    """Set while no transaction over several keys is under way."""

    async def run(self, clients: int) -> None:
        """Run clients until told to stop."""
        self.go.set()
        async with asyncio.TaskGroup() as group:
            for number in range(clients):
                group.create_task(self._client(number))
            for _ in range(TRADERS):
                group.create_task(self._trader(random.Random(self.rng.getrandbits(64))))

    async def _client(self, number: int) -> None:
        """Every second one knows one node only, every node has its own; whoever comes later has the next temper.

        If its node leaves it goes to another.
        """
        count = len(self.cluster.names)
        temper = TEMPERS[number // 2 // count % len(TEMPERS)]
        rng = random.Random(self.rng.getrandbits(64))
        lives = itertools.count()
        while not self.stop.is_set():
            names, life = self.cluster.names, next(lives)
            node = names[number // 2 % len(names)] if number % 2 else ""
            name = f"c{number}.{life}" if life else f"c{number}"
            try:
                kv = await self._connected(node)
            except KvError:
                await asyncio.sleep(PAUSE_S)
                continue
            async with kv:
                client = Client(name, kv, self.keys, self.recorder, rng, temper=temper, node=node)
                client.alone, client.complaints = self.alone, self.complaints
                await client.run(self.stop, self.go, partial(self._is_there, node))

    async def _trader(self, rng: random.Random) -> None:
        """Make transactions over several keys; lists are left alone when they have become long."""
        async with await self._connected("") as kv:
            while not self.stop.is_set():
                await self.go.wait()
                self._trading += 1
                self._traded.clear()
                what, epoch = rng.choice(CALLS), len(self.ledger.transactions) // LISTS_AGE
                lists = [f"ledger/{epoch}/{number}" for number in range(4)]
                keys = rng.sample(ACCOUNTS, 2) if what in ("move", "balance") else rng.sample(lists, rng.randint(2, 3))
                await self.ledger.operate(kv, what, tuple(keys), TIMEOUT_S)
                self._trading -= 1
                if not self._trading:
                    self._traded.set()
                await asyncio.sleep(PAUSE_S * rng.random() * 2)

    def _is_there(self, node: str) -> bool:
        return not node or node in self.cluster.names

    async def hold(self) -> None:
        """Let all clients finish what they have begun and wait until `go` is set again."""
        self.go.clear()
        await self.keys.idle.wait()
        await self._traded.wait()

    async def _connected(self, node: str) -> Kv:
        if node:
            return await connect_to(self.cluster.address(node))
        return await kvclient.connect([self.cluster.address(name) for name in self.cluster.names], timeout=TIMEOUT_S)

    async def read_quietly(self) -> None:
        """Read every key from each node as it is there: such a read asks nobody else, so it repairs nothing."""
        for name in self.cluster.names:
            async with await self._connected(name) as kv:
                await self._read_all(kv, self.keys.recorded, name, [("eventual", 1)])
                await self._read_added(kv, name)

    async def read_finally(self) -> None:
        """Repair every key by one strong read and one of all replicas, then read it from each node in both ways.

        Of a key that could not be repaired nothing more is asked: its replicas need not agree.
        """
        keys = self.keys.recorded
        async with await self._connected("") as kv:
            self.disorder = await self.ledger.verify(partial(kv.get, consistency="strong", timeout=_patience_s()))
            await self._read_all(kv, keys, "", [("strong", None), ("eventual", self.cluster.replicas)])
        await asyncio.sleep(REPAIR_S)
        failed = {unread.key for unread in self.unread}
        for name in self.cluster.names:
            async with await self._connected(name) as kv:
                repaired = [key for key in keys if key not in failed]
                await self._read_all(kv, repaired, name, [("strong", None), ("eventual", 1)])

    async def _read_added(self, kv: Kv, node: str) -> None:
        for key, added in self.keys.added.items():
            try:
                item = await kv.store(store_of(key)).get(key, consistency="eventual", r=1, timeout=_patience_s())
            except KvError as error:
                self.unread.append(Unread(key, "eventual", node, str(error)))
            else:
                added.at_rest[node] = item and item.value

    async def _read_all(self, kv: Kv, keys: list[str], node: str, ways: list[tuple[Mode, int | None]]) -> None:
        client = f"final {node}"
        limit = asyncio.Semaphore(FINAL_READS_IN_FLIGHT)

        async def one(key: str) -> None:
            async with limit:
                for mode, r in ways:
                    index = self.recorder.invoke(client, "read", key, mode=mode, node=node, is_final=bool(node))
                    try:
                        item = await kv.get(key, consistency=mode, r=r, timeout=_patience_s())
                    except KvError as error:
                        self.recorder.fail(index, str(error))
                        self.unread.append(Unread(key, mode, node, str(error)))
                    else:
                        shown, etag = (None, None) if item is None else (item.value, item.etag)
                        self.recorder.ok(index, shown, etag)

        await asyncio.gather(*map(one, keys))
