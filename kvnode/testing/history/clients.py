"""Attaches a log to any kind of client: asyncio or blocking, connected or lazy."""

from __future__ import annotations

from functools import wraps
from typing import Any

from kvclient import Store, sync
from kvclient.lazy import LazyStore
from kvnode.testing.history.calls import Wrappers
from kvnode.testing.history.log import Log
from kvnode.testing.history.recorder import Recorder


def attach(client: object, log: Log) -> None:
    """Record the calls of `client` in `log`. Raises TypeError, ValueError or NotConnected."""
    if isinstance(client, Store):
        _attach_connected(client, log)
    elif isinstance(client, sync.Store):
        thread, store = client._here()
        thread.call(lambda: _attach_connected(store, log))
    elif isinstance(client, LazyStore):
        _attach_lazy(client, log)
    else:
        raise TypeError(
            f"record() takes a client, not {type(client).__name__}: pass the result of `kvclient.sync.connect(...)`"
            " or `await kvclient.connect(...)`"
        )


def _attach_connected(store: Store, log: Log) -> None:
    context = store._context
    wrappers = context.handles.observer
    if not isinstance(wrappers, Wrappers):
        context.handles.observe(Wrappers(Recorder(context, log), store))
    elif (earlier := wrappers.recorder.log) is not log:
        wrappers.recorder = Recorder(context, log)
        earlier.stop("another History took over one of the clients")  # it would miss this client's writes


def _attach_lazy(lazy: LazyStore, log: Log) -> None:
    """Record the client of each event loop. Unlike a blocking client, this one cannot be connected here."""
    clients = lazy._clients
    connections = [each for (_, loop), each in clients._places.items() if not loop.is_closed()]
    for connection in connections:
        if connection.client is None:
            raise ValueError("this lazy client is connecting: record it before its first call, or after `await kv`")
        _attach_connected(connection.client, log)
    # An earlier history's wrapper is replaced, because it would refuse a client of a new cluster.
    open_client = getattr(clients._open_client, "__wrapped__", clients._open_client)

    @wraps(open_client)
    async def open_and_attach(*arguments: Any) -> Any:
        kv = await open_client(*arguments)
        try:
            _attach_connected(kv, log)
        except ValueError:  # a module's client outlives the test that recorded it, and must go on working
            log.stop("a client switched to another cluster")
        return kv

    clients._open_client = open_and_attach
