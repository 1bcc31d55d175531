"""A client keeps no context variable of a finished request, which may refer to a lock (R228)."""

import asyncio
import gc
from contextvars import ContextVar
from weakref import ref

import pytest

import kvclient
from kvclient.wire import client_messages as m


class Request:
    pass


async def test_the_timers_of_a_busy_connection_do_not_keep_the_request_that_has_started_them(cluster, kv):
    current = ContextVar("request")
    cluster.everywhere(lambda message: "hold" if type(message) is m.Get else None)

    async def serve():
        current.set(Request())
        with pytest.raises(kvclient.DeadlineExceeded):
            await kv.get("k", timeout=0.02)
        return ref(current.get())

    # The first read starts the timers for hedges and deadlines, and the second keeps them running.
    served = asyncio.create_task(serve())
    pending = asyncio.create_task(kv.get("k", timeout=60))
    request = await served
    del served
    await asyncio.sleep(0.02)
    gc.collect()
    assert request() is None
    pending.cancel()
