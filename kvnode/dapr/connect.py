"""Connecting to the cluster with retries, for a process that may start before the cluster does."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable

import kvclient

CONNECT_TIMEOUT_S = 2.0
RECONNECT_S = 0.5

_log = logging.getLogger("kvnode.dapr")


async def connect_with_retry(seeds: Iterable[str], cluster: str, stopped: asyncio.Event) -> kvclient.Kv | None:
    """Retry until a connection to the cluster succeeds and return the client. Return None if `stopped` is set first."""
    last_error = ""
    while not stopped.is_set():
        try:
            return await kvclient.connect(seeds, cluster=cluster, connect_timeout=CONNECT_TIMEOUT_S).once()
        except kvclient.NotConnected as error:
            if str(error) != last_error:
                last_error = str(error)
                _log.warning("cannot reach the cluster yet, retrying: %s", last_error)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stopped.wait(), RECONNECT_S)
    return None
