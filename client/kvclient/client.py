"""The way in: `connect`, and the client that it makes.

Decides: how a connection is opened and closed, and the calls that concern no key.  A client is the store "default" and
hands out the others.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from dataclasses import asdict
from typing import Any, NoReturn

from kvclient import runtime
from kvclient.crdt_store import MergingStore
from kvclient.errors import InvalidRequest, NotConnected
from kvclient.health import Health, evaluate
from kvclient.item import Item
from kvclient.net import credentials
from kvclient.net.addresses import Seeds, parse_seeds
from kvclient.net.credentials import Credentials, File
from kvclient.net.pool import ConnectionPool
from kvclient.operation_ids import SERIES_BYTES, OperationId
from kvclient.ops import scan as scans
from kvclient.ops.explain import ask_each
from kvclient.ops.update_queue import UpdateQueue
from kvclient.options import Concurrency, Consistency, Copies, Options, Ttl, seconds, utf8
from kvclient.state.read_cache import BYTES_MAX
from kvclient.state.session import SessionVersions
from kvclient.store import Store
from kvclient.wire.messages import Status

CONNECT_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S_MAX = 3600.0
DEFAULT_STORE = "default"
HEALTH_TIMEOUT_S = 1.0
"""A node that does not say within it how it is, is not well."""


def connect(
    where: str | os.PathLike[str] | Iterable[str],
    *,
    cluster: str = "",
    ca: File = "",
    cert: File = "",
    key: File = "",
    token: str = "",
    consistency: Consistency | None = None,
    concurrency: Concurrency | None = None,
    r: int | None = None,
    w: Copies | None = None,
    ttl: Ttl | None = None,
    timeout: float | None = None,
    exactly_once: bool | None = None,
    max_age: float | None = None,
    cache_bytes_max: int = BYTES_MAX,
    connect_timeout: float = CONNECT_TIMEOUT_S,
) -> Connecting:
    """Connect to a cluster: `async with connect(...) as kv`, or `kv = await connect(...)` and `await kv.close()` later.

    `where`: "host:port", several with commas or as an iterable, or the path of `cluster.toml`; one node that answers is
    enough, it names the others.  `cluster`: refuse a cluster of another name.

    `ca`: a PEM file with the cluster's CAs, for TLS; then `cert` and `key`, or `token`, say as whom you come.  What is
    not given comes from KVNODE_CA, KVNODE_CERT and KVNODE_KEY, KVNODE_TOKEN or KVNODE_TOKEN_FILE.

    The other options are the defaults of every call (see `Store`), but `cache_bytes_max`: how much is remembered for
    calls with a `max_age`; and `connect_timeout`: seconds to wait, also for a cluster that is still starting.

    Raises InvalidRequest or ConfigError here and now; awaited, NotConnected with a reason for each address.
    """
    options = Options(
        consistency=consistency,
        concurrency=concurrency,
        r=r,
        w=w,
        ttl=ttl,
        timeout=timeout,
        exactly_once=exactly_once,
        max_age=max_age,
    )
    if type(cache_bytes_max) is not int or cache_bytes_max < 0:
        raise InvalidRequest(f"cache_bytes_max must be a number of bytes, 0 or more, not {cache_bytes_max!r:.80}")
    seeds = parse_seeds(where)
    connect_timeout_s = seconds("connect_timeout", connect_timeout, CONNECT_TIMEOUT_S_MAX)
    utf8("the name of a cluster", cluster)
    shown = credentials.find(ca, cert, key, token, known_ca=seeds.ca)
    seeds = seeds._replace(cluster=cluster or seeds.cluster)
    return Connecting(seeds, shown, options, connect_timeout_s, cache_bytes_max)


class Connecting:
    """A connection to be: await it or enter it."""

    def __init__(
        self, seeds: Seeds, shown: Credentials, options: Options, connect_timeout_s: float, cache_bytes_max: int
    ) -> None:
        self._seeds, self._shown = seeds, shown
        self._options = options
        self._connect_timeout_s = connect_timeout_s
        self._cache_bytes_max = cache_bytes_max
        self._client: Kv | None = None
        self._is_patient = True

    def once(self) -> Connecting:
        """Return this connection, to be given up as soon as every address has failed once: the cluster should be up."""
        self._is_patient = False
        return self

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"no {name!r} before it is connected: `async with kvclient.connect(...) as kv`")

    def __await__(self) -> Generator[Any, None, Kv]:
        return self._open().__await__()

    async def __aenter__(self) -> Kv:
        self._client = await self._open()
        return self._client

    async def __aexit__(self, *_: object) -> None:
        if self._client is not None:
            await self._client.close()

    async def _open(self) -> Kv:
        cluster = await ConnectionPool.open(
            self._seeds, self._connect_timeout_s, self._shown, is_patient=self._is_patient
        )
        cluster.memory.bytes_max, cluster.options = self._cache_bytes_max, self._options
        try:
            return Kv(cluster, self._options)
        except BaseException:
            await cluster.close()
            raise


class Session(Store):
    """What belongs together, such as all that one person does, and its store "default".  Take it from `kv.session()`.

    Its reads contain whatever it has written or read before, on every store, and never go back; each asks one replica,
    and more only if that lags.  Its writes are strong.  A call that asks for another consistency, and a scan, is as
    anywhere.  It costs next to nothing, and need not be closed.
    """

    def __init__(self, cluster: ConnectionPool, turns: UpdateQueue, options: Options, seen: SessionVersions) -> None:
        super().__init__(cluster, turns, DEFAULT_STORE, options, seen)

    @property
    def token(self) -> str:
        """What this session has seen, as text of less than 2.5 KB for a cookie, a header or a message.

        `kv.session(token)` goes on from there, in any process: who gets it sees what its giver saw.
        """
        return self._seen.token

    def store(
        self,
        name: str,
        *,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,
        exactly_once: bool | None = None,
        max_age: float | None = None,
        merge: Callable[[list[Any]], Any] | None = None,
    ) -> Store:
        """Return the store `name` (1 to 128 bytes of UTF-8, no NUL) with defaults of its own.  Raises InvalidRequest.

        `merge`, for a store of siblings: makes one value of several that were written at the same time, the latest
        last.  Without it `Item.value` is the latest.
        """
        options = Options(
            consistency=consistency,
            concurrency=concurrency,
            r=r,
            w=w,
            ttl=ttl,
            timeout=timeout,
            exactly_once=exactly_once,
            max_age=max_age,
        )
        options = options.over(self._options)
        if self._cluster.table.settings(name).type != "value":
            return MergingStore(self._cluster, self._turns, name, options, self._seen, merge)
        if merge is not None:
            raise InvalidRequest(f"store {name!r} has no siblings to merge: its type is set in the cluster file")
        return Store(self._cluster, self._turns, name, options, self._seen)


class Kv(Session):
    """A connected client, and its store "default".  Made by `connect`; any number of tasks of one loop may share it."""

    def __init__(self, cluster: ConnectionPool, options: Options) -> None:
        super().__init__(cluster, UpdateQueue(cluster), options, cluster.seen)

    def session(self, token: str | None = None) -> Session:
        """Return a new session, or one that goes on where another gave its `token`.

        A token that is wrong or old is no error: more reads are strong then.
        """
        options = Options(consistency="session").over(self._options)
        return Session(self._cluster, self._turns, options, SessionVersions(token, self._cluster.seen))

    def new_operation_id(self, *, timeout: float | None = None) -> OperationId:
        """Return a fresh id for a mutation that may have to be asked for again, by whatever process.

        The operation may run until `timeout` seconds from now, and for a minute longer its outcome can be asked for,
        unless a thousand other clients have changed the key since.
        Give it, as it is or as text, to `operation_id=`; keep the text before the call.  Raises NotConnected.

        Given as it is to this client, it is known to be fresh, so that a refusal is definite.  Therefore the text is
        for others once this client's call has ended or its process has: none may use it beside a first call.
        Whoever gives the text is taken to be a later one, whose refusals leave earlier calls open (OutcomeUnknown).
        """
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        link = next(iter((self._cluster.links or self._cluster.resting).values()), None)
        if link is None:
            raise NotConnected(
                "no node of the cluster is connected, so the time of the cluster is not known: try again"
            )
        now_ms = link.server_ms(self._loop.time())
        made = OperationId(runtime.random_bytes(SERIES_BYTES), 1, now_ms, now_ms + max(1, int(timeout_s * 1000)))
        self._cluster.issued.note_issued(made)
        return made

    async def stores(self, *, complete: bool = False, timeout: float | None = None) -> dict[str, dict[str, Any]]:  # noqa: ASYNC109
        """Return for each store, by name and in order, its settings and whether it holds a key (`has_keys`).

        These are the stores that the cluster's configuration names, and those that hold a key now: an eventual view,
        or a `complete` one, like those of `scan`.  Any other can be used without being made, and has the settings of
        "default".
        """
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        filled = set(await scans.stores(self._cluster, complete=complete, timeout_s=timeout_s))
        table = self._cluster.table
        return {
            name: {**asdict(table.settings(name)), "has_keys": name in filled}
            for name in sorted({*table.stores, *filled}, key=str.encode)
        }

    async def status(self, *, timeout: float | None = None) -> dict[str, dict[str, Any]]:  # noqa: ASYNC109
        """Return for each node, by name, what it says about itself.

        A node that does not answer has `state` "unreachable" and the reason in `error`.
        """
        self._cluster.check_loop()
        deadline_s = self._loop.time() + (self._timeout_s if timeout is None else self._checked_timeout(timeout))
        await self._cluster.gather()
        table = self._cluster.table
        told, silent = await ask_each(self._cluster, table.names, lambda: Status(0), deadline_s)
        return {
            name: told[name]
            if name in told
            else {"node": name, "address": str(address), "state": "unreachable", "error": silent[name]}
            for name, address in zip(table.names, table.addresses, strict=True)
        }

    async def health(self, stores: Iterable[str] = (DEFAULT_STORE,), *, timeout: float = HEALTH_TIMEOUT_S) -> Health:  # noqa: ASYNC109
        """Return whether every key of these stores can be read and written with a quorum now.

        It asks every node for its state, so do not call it before each request: keep the answer for a second.
        """
        stats = await self.status(timeout=timeout)
        return evaluate(self._cluster.table, list(stores), stats)

    async def close(self) -> None:
        """Close every connection.  Calls in flight end as lost: NotConnected or OutcomeUnknown.  Idempotent."""
        await self._cluster.close()

    async def __aenter__(self) -> Kv:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Partitions:
    """Everything that a cluster holds, in parts that can be read side by side: for tools such as `kvnode backup`."""

    def __init__(self, kv: Kv) -> None:
        self._kv = kv
        self.table = kv._cluster.table
        """How many there are, and the nodes and stores, as they were when this was made."""

    async def pages(self, partition: int, keys_max: int) -> AsyncIterator[tuple[str, list[Item]]]:
        """Yield a complete scan (R71) of a partition as names of stores, each with some of its items, or none.

        A node is asked for `keys_max` keys at a time.  Raises what a scan does, and refuses who may not read all.
        """
        cluster, timeout_s, only = self._kv._cluster, self._kv._timeout_s, [partition]
        names = set(await scans.stores(cluster, complete=True, timeout_s=timeout_s, partitions=only))
        usual = cluster.table.settings(DEFAULT_STORE)
        for name in cluster.table.stores:
            settings = cluster.table.settings(name)
            if (settings.replicas, settings.q2) != (usual.replicas, usual.q2):  # those asked may be no quorum of it
                names.add(name)
        for name in sorted(names):
            read = self._kv.store(name)._strong_reader(timeout_s)
            async for items in scans.pages(cluster, name, read, timeout_s, partitions=only, keys_max=keys_max):
                yield name, items
