"""Attaches a log to any kind of client: asyncio or blocking, connected or lazy, in this process or another."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvclient import Store, sync
from kvclient.lazy import LazyStore
from kvnode.testing.history.recording import callers
from kvnode.testing.history.recording.journal import Journal
from kvnode.testing.history.recording.log import Log, WorkerLog
from kvnode.testing.history.recording.observer import CallObserver, ObserverWrapper
from kvnode.testing.history.recording.recorder import SWITCHED, Recorder
from kvnode.testing.history.recording.records import Reason

copy_context = callers.context_with_origin
"""`kvclient.recording` looks up this name and `join` in the module that a recording names."""

_TAKEN_OVER: Final = Reason("stopped", "another History took over one of the clients")

logs: Final[dict[tuple[int, Path], Log]] = {}
"""The log of each process id for the recording in each directory. A forked child must not use its parent's."""


def attach(client: object, log: Log) -> None:
    """Record the calls of `client` in `log`. Raises TypeError, ValueError or NotConnected."""
    client = _unwrapped(client)
    if isinstance(client, Store):
        _attach_connected(client, _in_this_process(log))
    elif isinstance(client, sync.Store):
        thread, store = client._here()
        thread.call(lambda: _attach_connected(store, _in_this_process(log)))
        _record_later_connections(client._shared._connecting, log)
    elif isinstance(client, LazyStore):
        _attach_lazy(client, log)
    else:
        raise TypeError(
            f"record() takes a client, not {type(client).__name__}: pass the result of `kvclient.sync.connect(...)`"
            " or `await kvclient.connect(...)`, or a framework's kvnode backend"
        )


def _unwrapped(client: object) -> object:
    """Return the client of a framework's backend, and anything else unchanged."""
    if isinstance(client, Store | sync.Store | LazyStore):
        return client
    own = getattr(client, "_kv", None)
    return own if isinstance(own, sync.Kv) else client


def join(client: Store, directory: Path) -> None:
    """Record a new client if it belongs to the cluster of the recording in `directory`. `kvclient` calls this."""
    log = _log_of(directory)
    addresses = list(map(str, client._context.router.table.addresses))
    # A simulation's clock exists only in its own process.
    is_foreign_simulation = isinstance(log, WorkerLog) and ".invalid:" in addresses[0]
    try:
        if not is_foreign_simulation and log.share().claim(addresses):
            _attach_connected(client, log)
            return
    except ValueError:  # another simulation or test cluster with the same addresses
        pass
    log.add_other_cluster(",".join(addresses))


def _log_of(directory: Path) -> Log:
    place = os.getpid(), directory
    return logs.get(place) or logs.setdefault(place, WorkerLog(Journal(directory)))


def _in_this_process(log: Log) -> Log:
    """Return `log`, or its counterpart in a forked child."""
    if log.process == os.getpid() or log.journal is None:
        return log
    try:
        return _log_of(log.journal.directory)
    except OSError:  # the history no longer exists, so the records are never read
        return Log(0)


def _attach_connected(store: Store, log: Log) -> None:
    context = store._context
    observer: object = context.hook.observer
    if isinstance(observer, ObserverWrapper):
        observer = observer.inner
    if not isinstance(observer, CallObserver):
        context.hook.attach(CallObserver(Recorder(context, log)))
    elif (earlier := observer.recorder.log) is not log:
        observer.recorder = Recorder(context, log)
        earlier.stop(_TAKEN_OVER)  # it would miss this client's writes


def _attach_lazy(lazy: LazyStore, log: Log) -> None:
    """Record the client of each event loop. Unlike a blocking client, this one cannot be connected here."""
    clients = lazy._clients
    for (process, loop), connection in list(clients._places.items()):
        if process != os.getpid() or loop.is_closed():
            continue
        if connection.client is None:
            raise ValueError("this lazy client is connecting: record it before its first call, or after `await kv`")
        _attach_connected(connection.client, _in_this_process(log))
    open_client: Any = clients._open_client
    _record_later_connections(open_client.__self__, log)


def _record_later_connections(connecting: Any, log: Log) -> None:
    """Also record the connections that a client opens later, in other event loops and in forked children."""
    if log.process == os.getpid() and hasattr(os, "fork"):  # only a forked child needs the journal
        log.share()
    connecting._observer = partial(_attach_later, log)


def _attach_later(log: Log, store: Store) -> None:
    log = _in_this_process(log)
    try:
        _attach_connected(store, log)
    except ValueError:  # a module's client outlives the test that recorded it, and must go on working
        log.stop(SWITCHED)
