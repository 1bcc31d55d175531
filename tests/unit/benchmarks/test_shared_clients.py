"""`Batcher` merges the concurrent calls of another store's client."""

from __future__ import annotations

import asyncio

import pytest

from scripts.benchmarks.shared_clients import Batcher


@pytest.mark.parametrize(("requests_max", "expected"), [(3, ["aba", "a", "c"]), (1, ["aba", "ac"])])
async def test_calls_share_a_request_only_until_it_is_sent(requests_max, expected):
    requests, results, may_reply = [], [], asyncio.Event()

    async def send(keys):
        requests.append("".join(keys))
        await may_reply.wait()
        return [key.upper() for key in keys]

    batcher = Batcher(send, requests_max)
    for keys in ("aba", "a", "c"):
        results += map(batcher.call, keys)
        await asyncio.sleep(0)
    may_reply.set()
    assert await asyncio.gather(*results) == list("ABAAC")
    assert requests == expected


async def test_an_error_reaches_every_caller_that_still_waits():
    error = ConnectionError()

    async def send(keys):
        raise error

    cancelled, *waiting = map(Batcher(send).call, "abc")
    cancelled.cancel()
    assert await asyncio.gather(*waiting, return_exceptions=True) == [error, error]
