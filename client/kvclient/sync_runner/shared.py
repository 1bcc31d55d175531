"""Gives each process that uses a sync client a background thread of its own.

After `os.fork`, the child has the parent's client but not its thread. On its first call, the child therefore starts its
own thread and connects to any node that the parent knew. It leaves the inherited sockets, operation ids and epoll or
kqueue descriptor untouched, because the parent still uses them.

An unreferenced client closes itself, once its locks have expired.
"""

from __future__ import annotations

import copy
import os
import threading
import weakref
from math import inf

from kvclient.client import Connecting
from kvclient.errors import client_closed
from kvclient.first_connection import wait_for_first_connection
from kvclient.sync_runner.thread import Thread


class Shared:
    """State shared by a sync client and its stores: one background thread per process, started on demand."""

    def __init__(self, connecting: Connecting) -> None:
        self._connecting = connecting
        self._threads: dict[int, Thread] = {}
        """The background thread of each process, by process id.

        A forked child keeps its parent's entry, so that garbage collection never closes the parent's resources.
        """
        self._locks: dict[int, threading.Lock] = {}
        """One lock per process id. A forked child cannot use its parent's, which may have been held at the fork."""
        self._is_closed = False

    def open(self) -> None:
        """Connect now, for up to `connect_timeout`. If that fails, close the client and raise the reason."""
        try:
            thread = self._begin(os.getpid())
            thread.run(thread.connection.open())
        except BaseException:
            self.close()
            raise

    def here(self, timeout_s: float = inf) -> Thread:
        """Return this process's background thread, once it has connected. Raises NotConnected after `timeout_s`."""
        process = os.getpid()
        thread = self._threads.get(process) or self._begin(process)
        if thread.connection.client is None:
            thread.run(thread.connection.get(timeout_s))
        return thread

    def wait_for_cluster(self) -> None:
        """Return once this process has connected, however long that takes. Raises NotConnected after `close`."""
        thread = self._threads.get(os.getpid()) or self._begin(os.getpid())
        thread.run(wait_for_first_connection(lambda: thread.connection.get(inf)))

    def connected(self) -> Thread | None:
        """Return this process's thread if it has connected, without waiting."""
        thread = self._threads.get(os.getpid())
        return None if thread is None or thread.connection.client is None else thread

    def _begin(self, process: int) -> Thread:
        """Return the background thread of the process with the id `process`, and start it first if necessary.

        This does not wait for the connection, so concurrent callers do not block each other.
        """
        with self._locks.setdefault(process, threading.Lock()):
            if process not in self._threads:
                if self._is_closed:
                    raise client_closed()
                self._threads[process] = Thread(self._connecting_here())
                weakref.finalize(self, self._threads[process].abandon).atexit = False
        if self._is_closed:  # `close` may have run before the thread was registered
            self._threads[process].leave()
        return self._threads[process]

    def _connecting_here(self) -> Connecting:
        """Return the connection settings for this process.

        In a forked child, the seed addresses also include the nodes that the parent knew.
        """
        connected = [thread for thread in self._threads.values() if thread.connection.client is not None]
        if not connected:
            return self._connecting
        table = connected[-1].kv._pool.table
        seeds = self._connecting._seeds
        connecting = copy.copy(self._connecting)
        addresses = tuple(dict.fromkeys((*table.addresses, *seeds.addresses)))
        connecting._seeds = seeds._replace(addresses=addresses, cluster=table.cluster)
        return connecting

    def close(self) -> None:
        """Close the client in this process."""
        self._is_closed = True
        thread = self._threads.get(os.getpid())
        if thread is not None:
            thread.stop()
