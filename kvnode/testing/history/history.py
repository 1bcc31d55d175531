"""`kvnode.History`: starts and ends a recording, and has it checked."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Self, TypeVar

from kvclient import recording
from kvnode.faults import fault_log
from kvnode.testing.history.checking.check import check
from kvnode.testing.history.recording import connections
from kvnode.testing.history.recording.log import Log
from kvnode.testing.history.recording.merge import Recording, merged
from kvnode.testing.history.recording.records import Reason
from kvnode.testing.history.report import HistoryReport
from kvnode.util import forkserver
from kvnode.util.system import NODE_PLATFORMS

Client = TypeVar("Client")


class History:
    """Records the calls of clients and the faults of their cluster, and checks what the calls returned.

    `with kvnode.History() as history:` records every client that connects during the block: in any thread, in a
    framework's backend, and in the processes that the block starts. The first client chooses the cluster. Use `record`
    for a client that has connected earlier, or without a block. Use one history for each cluster, test or simulated
    seed, and record every client that writes the keys in question.

    Args:
        calls_max: The number of calls to record, each of which takes about 700 bytes. Later calls still work, and
            are reported as unchecked.
    """

    def __init__(self, *, calls_max: int = 200_000) -> None:
        if type(calls_max) is not int or calls_max < 1:
            raise ValueError(f"calls_max must be an integer of 1 or more, not {calls_max!r:.80}")
        self._log = Log(calls_max)
        self._has_block = False
        self._ended: Recording | None = None

    def __enter__(self) -> Self:
        if sys.platform == "win32":  # the journal that the block shares with other processes relies on POSIX files
            raise ValueError(f"the `with` block of a History needs {NODE_PLATFORMS}; on Windows, use `record`")
        if self._has_block:
            raise ValueError("a History has only one `with` block: create another for this one")
        directory = self._log.share().directory
        self._has_block = True
        connections.logs[os.getpid(), directory] = self._log
        forkserver.pass_on(recording.VARIABLE)
        recording.begin(directory, connections.__name__)
        return self

    def __exit__(self, *_: object) -> None:
        log = self._log
        if log.process != os.getpid():  # a forked child leaves the block too
            return
        journal = log.share()
        recording.end(journal.directory)
        del connections.logs[os.getpid(), journal.directory]
        try:
            self._ended = self._merged()
        finally:
            log.stop(Reason("stopped", "the `with` block has ended"))
            log.records.clear()
            journal.delete()

    def record(self, client: Client) -> Client:
        """Record all further calls of a client, on all of its threads, stores and sessions, and in forked children.

        If another `History` has recorded the client, that one stops recording.

        Args:
            client: An asyncio or blocking client, one of its stores, or a framework's backend, such as a Django cache.
                A lazy blocking client connects now.

        Returns:
            `client` itself.

        Raises:
            TypeError: `client` is not a client.
            ValueError: This history has recorded a client of another cluster, or its `with` block has ended.
        """
        if self._ended is not None:
            raise ValueError("the `with` block of this History has ended: record the client inside it")
        connections.attach(client, self._log)
        return client

    def check(self, *, exempt: Iterable[str] = ()) -> HistoryReport:
        """Check the calls so far. It needs no cluster, and the recording goes on.

        Args:
            exempt: Stores, such as "cache", and prefixes with their store, such as "default/page:", whose stale reads,
                lost updates and unfenced writes are not listed. Their guarantees are still checked.

        Returns:
            The report. A violation raises no exception until you call its `assert_passed`.
        """
        found = self._ended or self._merged()
        names = [exempt] if isinstance(exempt, str) else list(exempt)
        return HistoryReport(check(found, self._log.faults, names, is_of_all_clients=self._has_block))

    def _merged(self) -> Recording:
        log = self._log
        if not log.clients and log.journal:  # all clients are in other processes
            log.faults = fault_log.find(log.journal.addresses()) or log.faults
        return merged(log)
