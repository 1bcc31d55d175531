"""The client's view of a cluster: one link to each of its nodes, kept up in the background.

Decides: when to connect and when again (jittered, 0.05 to 2 seconds), which table of partitions stands, when a node
that did not serve may be asked again.  Leaves to others: what is asked (`store`), and what is done about failures
(`retries`).  A node that gave the place of this idle client to another is dialled when there is something to ask.

Every background job is a child of one task group, held by one task, which `close` ends.  It may be shared by any number
of tasks of one event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any
from weakref import WeakValueDictionary

from kvclient import runtime
from kvclient.errors import InvalidRequest, NotConnected
from kvclient.net.addresses import Address, Seeds
from kvclient.net.connection import TICK_S, NodeConnection, Reply
from kvclient.net.credentials import ANONYMOUS, Credentials
from kvclient.net.dial import dial
from kvclient.net.routing import Router, Table
from kvclient.operation_ids import IssuedIds, Series
from kvclient.options import Options
from kvclient.state.read_cache import ReadCache
from kvclient.state.session import SessionVersions
from kvclient.wire.messages import Result, Status

RECONNECT_MIN_S = 0.05
RECONNECT_MAX_S = 2.0
STEADY_S = 1.0
"""A link that lived so long starts the next backoff from the beginning."""
OPENING_MAX_S = 0.25
"""The longest pause while nobody has answered yet: the cluster is about to start."""
DIAL_S = 5.0
"""One attempt to connect and shake hands has no longer."""
LATE_S = 0.1
"""`open` waits so much longer than it was told to, for the reasons of the attempts that end with it."""
WARM_UP_S = 0.5
"""How long `open` waits for the other nodes once one has answered."""
PROBE_TICKS = 2
"""A node that does not serve is asked for its state every so many ticks."""


_log = logging.getLogger(__name__)


class ConnectionPool:
    """Links, table and series of one client.  Use `await Cluster.open(...)`."""

    def __init__(self, seeds: Seeds, connect_timeout_s: float, shown: Credentials) -> None:
        self.seeds, self._shown = seeds, shown
        self.loop = asyncio.get_running_loop()
        self.series = Series()
        self.seen = SessionVersions()
        self.memory = ReadCache(self.loop)
        self.issued = IssuedIds()
        self.options = Options()
        """The client's defaults, for stores without any of their own."""
        self._router: Router | None = None
        self.is_closed = False
        self.resting: dict[str, NodeConnection] = {}
        """Nodes that are not dialled until something is asked, by name, with the connection that they closed."""
        self.turns: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        """Keys for which transactions of this client have lost a race, by name (`atomically`)."""
        self._woken: asyncio.Future[None] = self.loop.create_future()
        self._seekers = 0
        """Calls that wait for a link."""
        self._connect_timeout_s = connect_timeout_s
        self._dial_s = min(connect_timeout_s, DIAL_S)
        self._group: asyncio.TaskGroup | None = None
        self._root: asyncio.Task[None] | None = None
        self._keepers: dict[Address, asyncio.Task[None]] = {}
        self.leases: dict[asyncio.Task[None], Callable[[], None]] = {}
        """What must end before the links do, and how it is told to."""
        self._failures: dict[Address, NotConnected | None] = {}
        """What came of the latest attempt at each address; None if it was welcomed."""
        self._changed: asyncio.Future[None] = self.loop.create_future()

    @classmethod
    async def open(
        cls, seeds: Seeds, connect_timeout_s: float, shown: Credentials = ANONYMOUS, *, is_patient: bool = True
    ) -> ConnectionPool:
        """Connect to the first node that answers, then to all nodes that it names, and show each who this is.

        Raises NotConnected if none of the seeds could be used in time, naming each with its last reason; at once if no
        reason can pass, or if not `is_patient`.
        """
        cluster = cls(seeds, connect_timeout_s, shown)
        ready: asyncio.Future[None] = cluster.loop.create_future()
        cluster._root = cluster.loop.create_task(cluster._run(ready), name="kvclient")
        try:
            await ready
            await cluster._first_answer(is_patient=is_patient)
        except BaseException:
            await cluster.close()
            raise
        return cluster

    @property
    def table(self) -> Table:
        """The table of partitions that stands."""
        return self.router.table

    @property
    def router(self) -> Router:
        """The router, which is there once `open` has returned."""
        assert self._router is not None
        return self._router

    @property
    def links(self) -> dict[str, NodeConnection]:
        """The open links by node name."""
        return {} if self._router is None else self._router.links

    async def close(self) -> None:
        """End every link and every background job.  What is in flight ends as lost.  Idempotent."""
        if self.loop.is_closed():
            self.is_closed = True  # all of it has ended with the loop
            return
        self.check_loop()
        self._group = None  # nobody takes a lock from now on
        try:
            if self.leases:
                for give_back in self.leases.values():
                    give_back()
                await asyncio.wait(self.leases)
        finally:
            await self._end()

    async def _end(self) -> None:
        self.is_closed = True
        for link in list(self.links.values()):
            link.close("the client was closed")
        self.on_change()
        root, self._root = self._root, None
        if root is not None:
            root.cancel()
            await asyncio.wait((root,))
            if not root.cancelled() and (defect := root.exception()) is not None:
                raise defect

    def check_loop(self) -> None:
        """Raise InvalidRequest on another event loop than this client's, where its answers would never come."""
        if asyncio.get_running_loop() is not self.loop:
            raise InvalidRequest(
                "this client was made on another event loop, and works on that one only (each asyncio.run makes a new "
                "one): connect where it is used, or use kvclient.sync"
            )

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a background job of this client.  Raises NotConnected if it is closed."""
        if self.is_closed or self._group is None:
            work.close()
            raise NotConnected("the client is closed: connect again")
        return self._group.create_task(work)

    def retire(self, series: Series) -> None:
        """Begin a new series, because an operation of this one ended without a definite outcome."""
        if self.series is series:
            self.series = Series()

    def on_change(self) -> None:
        """Take notice that a link came, went, or became better or worse."""
        if self._router is not None:
            self._router.refresh()
        self._tell()

    def _tell(self) -> None:
        if not self._changed.done():
            self._changed.set_result(None)

    async def wait_for_change(self, timeout_s: float) -> None:
        """Return when a link has changed, or after `timeout_s`."""
        self.wake()
        if self._changed.done():
            self._changed = self.loop.create_future()
        self._seekers += 1
        try:
            await asyncio.wait((self._changed,), timeout=timeout_s)
        finally:
            self._seekers -= 1

    def wake(self) -> None:
        """Dial the nodes that had closed an idle connection: there is something to ask."""
        if not self._woken.done():
            self._woken.set_result(None)

    async def gather(self) -> None:
        """Wait a moment for the nodes that are dialled only when something is asked."""
        missing, end_s = set(self.resting), self.loop.time() + WARM_UP_S
        while missing - set(self.links) and (left_s := end_s - self.loop.time()) > 0:
            await self.wait_for_change(left_s)

    # -- background

    async def _run(self, ready: asyncio.Future[None]) -> None:
        async with asyncio.TaskGroup() as group:
            self._group = group
            for address in self.seeds.addresses:
                self._maintain(address)
            group.create_task(self._tend())
            if not ready.done():
                ready.set_result(None)

    async def _first_answer(self, *, is_patient: bool) -> None:
        """Wait until one seed has welcomed this client, then a moment for the other nodes."""
        seeds = self.seeds.addresses
        until_s = self.loop.time() + self._connect_timeout_s + LATE_S
        while self._router is None and (left_s := until_s - self.loop.time()) > 0:
            failures = [self._failures.get(address) for address in seeds]
            if all(failure is not None and not (is_patient and failure.retryable) for failure in failures):
                break
            await self.wait_for_change(left_s)
        if self._router is None:
            raise NotConnected("; ".join(str(self._failures.get(address, f"{address} is silent")) for address in seeds))
        until_s = self.loop.time() + min(WARM_UP_S, self._connect_timeout_s)
        others = {address for address in self.table.addresses if address in self._keepers}
        while others - set(self._failures) and (left_s := until_s - self.loop.time()) > 0:
            await self.wait_for_change(left_s)

    def _maintain(self, address: Address) -> None:
        """Keep a link to `address` from now on."""
        if address not in self._keepers and self._group is not None:
            self._keepers[address] = self._group.create_task(self._keeper(address))

    async def _keeper(self, address: Address) -> None:
        backoff_s = RECONNECT_MIN_S
        while self._router is None or address in self.seeds.addresses or address in self.table.addresses:
            connected_at = self.loop.time()
            ended = await self._stay_connected(address)
            if ended is not None and ended.was_idle and not self.is_closed:
                await self._rest(ended)
                backoff_s = RECONNECT_MIN_S
                continue
            if self.loop.time() - connected_at >= STEADY_S + self._dial_s:
                backoff_s = RECONNECT_MIN_S
            await asyncio.sleep(backoff_s * (0.5 + runtime.fraction() / 2))
            backoff_s = min(2 * backoff_s, RECONNECT_MAX_S if self._router is not None else OPENING_MAX_S)
        del self._keepers[address]  # the node has left

    async def _rest(self, ended: NodeConnection) -> None:
        """Wait until this client has something to ask."""
        if self._seekers:
            return
        if self._woken.done():
            self._woken = self.loop.create_future()
        self.resting[ended.name] = ended
        try:
            await asyncio.wait((self._woken,))
        finally:
            self.resting.pop(ended.name, None)

    async def _stay_connected(self, address: Address) -> NodeConnection | None:
        """Connect, and return the link when it has ended; None if that node could not be reached."""
        cluster_name = self.seeds.cluster if self._router is None else self.table.cluster
        try:
            link = await dial(address, cluster_name, self._shown, self._dial_s, self.on_change)
        except NotConnected as error:
            self._report(address, error)
            return None
        try:
            self._adopt(link)
            self._report(address, None)
            stands = self.links[link.name]
            if stands is not link:  # the same node under another address, which is as good
                link.close("this client is connected already")
            _log.info("connected to %s at %s", link.name, address)
            await asyncio.wait((stands.lost,))
            _log.info("the connection to %s at %s has ended: %r", link.name, address, stands.lost.result())
            return stands
        except NotConnected as error:  # what it says of its cluster is unusable
            error.retryable = False
            self._report(address, error)
            return None
        finally:
            link.close("the client has no use for this connection")
            if self.links.get(link.name) is link:
                del self.links[link.name]
                self.on_change()

    def _report(self, address: Address, failure: NotConnected | None) -> None:
        """Take notice of how an attempt at an address went."""
        self._failures[address] = failure
        if failure is not None:
            _log.debug("%r; trying again", str(failure))
        self._tell()

    def _adopt(self, link: NodeConnection) -> None:
        """Use a new link, and what its node says about the cluster.  Raises NotConnected if that is unusable."""
        if self._router is None:
            self._router = Router(Table(link.welcomed.result()))
        self.links.setdefault(link.name, link)
        link.on_news = self._follow
        self._follow(link.welcomed.result())

    def _follow(self, stats: dict[str, Any]) -> None:
        """Go by what a node says about the cluster, unless that is older than what is known.  Raises NotConnected.

        A node that has left keeps its link until it has answered what it was asked.
        """
        table = Table(stats)
        if table.epoch >= self.table.epoch:
            self.router.table = table
        self.on_change()
        for name, address in zip(self.table.names, self.table.addresses, strict=True):
            if name not in self.links:
                self._maintain(address)

    async def _tend(self) -> None:
        """Look after silent links, and ask nodes that do not serve whether they do now."""
        ticks = 0
        while True:
            await asyncio.sleep(TICK_S)
            ticks += 1
            for link in list(self.links.values()):
                link.tick()
                if self.resting and link.is_asked:
                    self.wake()
                if ticks % PROBE_TICKS == 0 and link.is_open and not link.is_serving:
                    self._probe(link)

    def _probe(self, link: NodeConnection) -> None:
        def judge(future: asyncio.Future[Reply]) -> None:
            answer = None if future.cancelled() else future.result()
            if isinstance(answer, Result) and answer.stats.get("state") == "serving":
                link.note_serving(True)

        if link.in_flight < link.in_flight_max:
            link.send_request(Status(0), self.loop.time() + PROBE_TICKS * TICK_S).add_done_callback(judge)
