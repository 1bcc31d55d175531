"""Lets the threads of a sync client do their own socket I/O, without the event loop (decision 0012).

Besides its *main* connection, which the event loop runs, each node has a pool of *direct* connections. A thread borrows
an idle direct connection for one request. Its call moves to the event loop in two cases:

- If no connection is idle, the request goes over the node's main connection, and the loop may open another.
- If the reply is overdue or takes longer than `WAIT_S_MAX`, the loop takes over the socket, and the main connection
  tracks the request. Deadlines, hedged requests and failure detection are therefore implemented only once.

There are at most `CONNECTIONS_MAX` direct connections to a node. They end with its main connection, or after `IDLE_S`
without a request. Calling threads only take and return connections, with single atomic operations on a deque.
"""

from __future__ import annotations

import asyncio
import select
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvclient.errors import ConfigError
from kvclient.net.addressing import threads
from kvclient.net.addressing.credentials import Credentials
from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.direct_connection import DirectConnection
from kvclient.net.connections.follow_up import prepare_follow_up
from kvclient.net.connections.hedging import LOCAL_WRITE, READ, WRITE
from kvclient.net.connections.replies import LOST, UNSENT, ClientRequest, Pending, Reply
from kvclient.net.connections.welcome import hello
from kvclient.runtime import monotonic_s
from kvclient.wire import client_messages as m
from kvclient.wire.handshake import PURPOSE_EXTRA
from kvclient.wire.write_flags import is_convertible

CONNECTIONS_MAX: Final = 8
MISSES_MIN: Final = 4
"""How many requests must find no idle direct connection before one is opened, so that a short script opens none."""
CONTENT_BYTES_MAX: Final = 32 * 1024
"""Maximum size of a value that a sync client's thread sends on its own socket.

The event loop sends larger values, because they might not fit into the socket's buffer.
"""
WAIT_S_MAX: Final = 0.05
IDLE_S: Final = 10.0
RETRY_S: Final = 2.0
"""Pause after a direct connection could not be opened."""


class _Node:
    """The pool of sockets on which a sync client's threads send requests directly to one node."""

    def __init__(self, link: NodeConnection) -> None:
        self.link = link
        self.connections: list[DirectConnection] = []
        """The direct connections to the node that have completed the handshake, whether idle or in use."""
        self.idle: deque[DirectConnection] = deque()
        self.misses = 0
        self.not_before_s = 0.0

    def borrow(self) -> DirectConnection | None:
        try:
            connection = self.idle.pop()
        except IndexError:
            return None
        self.count_borrowed()
        return connection

    def give_back(self, connection: DirectConnection, now_s: float) -> None:
        if connection.is_broken:
            connection.close()
            return
        connection.used_s = now_s
        self.idle.append(connection)
        self.count_borrowed()
        if not self.link.is_open:
            self.close_idle(now_s)

    def count_borrowed(self) -> None:
        self.link.borrowed = len(self.connections) - len(self.idle)

    def close_idle(self, used_until_s: float) -> None:
        """Close the idle connections that were last used no later than `used_until_s`."""
        with suppress(IndexError):
            while (connection := self.idle.popleft()).used_s <= used_until_s:
                connection.close()
            self.idle.appendleft(connection)


class DirectPool:
    """The direct connections of one sync client. Create it on the event loop, which calls `tick` and `close`."""

    def __init__(self, cluster: str, credentials: Credentials, dial_s: float) -> None:
        self._cluster = cluster
        self._credentials = credentials
        self._dial_s = dial_s
        self._loop = asyncio.get_running_loop()
        self._thread_id: Callable[[], int] = threads.native("_thread", "get_ident")
        self._loop_thread: int = self._thread_id()
        self._nodes: dict[NodeConnection, _Node] = {}
        self._watched: dict[DirectConnection, tuple[NodeConnection, float]] = {}
        """The direct connections on which the event loop is waiting for a handshake or a late reply.

        The dictionary maps each of them to a tuple of the node's main connection and the deadline of the wait.
        """

    @property
    def has_connections(self) -> bool:
        """True while a direct connection is open or opening. Requests on it bypass the event loop."""
        return bool(self._watched) or any(node.connections for node in self._nodes.values())

    def is_on_loop(self) -> bool:
        """Return whether the caller runs on the event loop's thread."""
        return self._thread_id() == self._loop_thread

    async def send_request(
        self,
        link: NodeConnection,
        message: ClientRequest,
        deadline_s: float,
        size: int,
        hedge: int,
        wait_for_reply: bool,
        write: m.Write | None,
    ) -> Reply:
        """Send a request to the node of `link` from a caller's thread, and return the reply.

        Normally the thread blocks on a socket of its own, and the coroutine never suspends. It suspends, and then
        continues on the event loop, if for example no such socket is free or the reply is late.
        """
        node = self._nodes.get(link)
        if node is not None and size <= CONTENT_BYTES_MAX and (connection := node.borrow()) is not None:
            began_s = monotonic_s()
            until_s = min(deadline_s, began_s + min(WAIT_S_MAX, link.hedges.policy.delays_s[hedge]))
            try:
                if wait_for_reply:
                    connection.receive()  # a request that cannot be repeated must not meet a closed connection
                reply = connection.wait(until_s) if connection.send(message) else UNSENT
                if (
                    write is not None
                    and isinstance(reply, m.TimestampReply)
                    and prepare_follow_up(write, reply, deadline_s - monotonic_s())
                ):
                    message, write = write, None
                    reply = connection.wait(until_s) if connection.send(message) else UNSENT
                if reply is None:
                    await asyncio.sleep(0)  # suspending moves the call to the event loop's thread
            except BaseException:  # for example Ctrl-C, possibly in the middle of a frame
                connection.close()
                raise
            if reply is None:
                entry = Pending(self._loop.create_future(), deadline_s, hedge, wait_for_reply, write)
                return await self._take_over(node, connection, entry, began_s)
            now_s = monotonic_s()
            node.give_back(connection, now_s)
            if reply is not UNSENT:
                if hedge:
                    link.hedges.count()
                if hedge in (READ, WRITE, LOCAL_WRITE):
                    link.health.note_latency(hedge, now_s - began_s)
                return reply
        await asyncio.sleep(0)  # suspending moves the call to the event loop's thread
        if size <= CONTENT_BYTES_MAX:
            self._note_miss(link)
        return await link.send_request(message, deadline_s, size, hedge, wait_for_reply, write)

    def tick(self) -> None:
        """Close each direct connection that has been idle for too long or whose request is past its deadline.

        Also close the direct connections to a node once the main connection to that node has ended.
        """
        now_s = monotonic_s()
        for connection, (link, deadline_s) in list(self._watched.items()):
            if not link.is_open or deadline_s < now_s:
                self._unwatch(connection)
                connection.close()
        for link, node in list(self._nodes.items()):
            node.close_idle(now_s - IDLE_S if link.is_open else now_s)
            node.connections = [connection for connection in node.connections if not connection.is_broken]
            node.count_borrowed()
            if not link.is_open:
                del self._nodes[link]

    def close(self) -> None:
        """Close all direct connections, which are the sockets that a sync client's threads use.

        The caller must close the event loop's main connections to the nodes first. A connection that is in use is
        closed when its thread returns it.
        """
        self.tick()

    def _take_over(
        self, node: _Node, connection: DirectConnection, entry: Pending, began_s: float
    ) -> asyncio.Future[Reply]:
        """Hand a pending request over from a calling thread to the event loop, and return a future for its reply."""
        entry.waited_s = monotonic_s() - began_s
        entry.sent_s = began_s if entry.hedge in (READ, WRITE, LOCAL_WRITE) else 0.0
        number = _adopt(node.link, entry)
        node.link.requests.defer(number, connection.deferred_ms)

        def on_readable() -> None:
            if (reply := connection.receive()) is not None:
                self._unwatch(connection)
                node.give_back(connection, monotonic_s())
                if isinstance(reply, m.TimestampReply):
                    node.link.on_stamp(number, reply)
                else:
                    node.link.requests.resolve(number, reply)
            else:
                node.link.requests.defer(number, connection.deferred_ms)

        if node.link.is_open:
            self._watched[connection] = node.link, entry.deadline_s
            self._loop.add_reader(connection.descriptor, on_readable)
        else:
            connection.close()
        return entry.future

    def _unwatch(self, connection: DirectConnection) -> None:
        del self._watched[connection]
        self._loop.remove_reader(connection.descriptor)
        self._loop.remove_writer(connection.descriptor)

    def _note_miss(self, link: NodeConnection) -> None:
        """Count a request that found no idle direct connection, and open another one after enough such requests."""
        if not link.is_open or not hasattr(select, "poll"):
            return
        node = self._nodes.get(link) or self._nodes.setdefault(link, _Node(link))
        node.misses += 1
        now_s = monotonic_s()
        if node.misses < MISSES_MIN or len(node.connections) >= CONNECTIONS_MAX or now_s < node.not_before_s:
            return
        node.misses, node.not_before_s = 0, now_s + self._dial_s + RETRY_S  # one handshake at a time
        with suppress(OSError, ConfigError):  # requests keep using the main connection
            if peer := link.peer:
                self._open(node, DirectConnection(peer, self._credentials))

    def _open(self, node: _Node, connection: DirectConnection) -> None:
        link = node.link
        connection.on_contended = link.on_contended

        def on_connected() -> None:
            self._loop.remove_writer(connection.descriptor)
            connection.greet(hello(self._cluster, {**self._credentials.hello_fields, "purpose": PURPOSE_EXTRA}))
            self._loop.add_reader(connection.descriptor, on_readable)

        def on_readable() -> None:
            connection.receive()
            welcome = connection.welcome
            if welcome is None and not connection.is_broken:
                return
            self._unwatch(connection)
            expected = link.welcomed.result()
            is_same_node = welcome is not None and all(welcome.get(name) == expected.get(name) for name in _IDENTITY)
            if not is_same_node or not connection.is_trusted(link.address.port):
                connection.close()
                node.not_before_s = monotonic_s() + RETRY_S
                return
            connection.allow_frames(link.reply_bytes_max)
            node.connections.append(connection)
            node.not_before_s = 0.0
            node.give_back(connection, monotonic_s())

        self._watched[connection] = link, monotonic_s() + self._dial_s
        self._loop.add_writer(connection.descriptor, on_connected)


def _adopt(link: NodeConnection, entry: Pending) -> int:
    """Make the connection `link` track the request `entry`, which a thread has sent on a separate socket.

    The deadline handling, hedging and failure detection of `link` then apply to the request. Return the number that
    `link` assigns to the request. If the node has already failed, give the request the result LOST, and return 0.
    """
    entry.is_adopted = True
    if not link.is_open or (link.health.is_suspect and not entry.wait_for_reply):
        entry.future.set_result(LOST)
        return 0
    number = link.requests.add(entry, is_convertible=entry.write is not None and is_convertible(entry.write.number))
    if entry.hedge:
        link.hedges.watch()
    return number


_IDENTITY: Final = ("protocol", "cluster", "name", "node_id")
"""The handshake fields that identify a node. A direct connection must report the same values as the main connection."""
