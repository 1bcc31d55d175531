#!/usr/bin/env python3
"""A shared page cache with stampede protection: each page is rendered once, however many web servers request it.

To invalidate a page, `delete` its key; for a whole section, use `delete_prefix`. Other servers may serve the old page
for another half second, or for up to a minute if it was being rendered at that moment.

Start a cluster with `kvnode up`, then run this.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import kvclient


async def cached(pages: kvclient.Store, name: str, render: Callable[[], Awaitable[str]]) -> str:
    """Return the page `name` from the local read cache or the cluster, rendering it if it is missing."""
    try:
        while True:
            if page := await pages.get(name, max_age=0.5):  # at most two reads per second, whatever the load
                return page.value
            with suppress(kvclient.LockNotAcquired):  # one caller renders while the others poll
                async with pages.lock(f"render/{name}", ttl=5, wait=0):
                    if page := await pages.get(name):
                        return page.value
                    return (await pages.put(name, await render(), ttl=60)).value
            await asyncio.sleep(0.1)
    except kvclient.InvalidRequest:
        raise  # a bug in the calls above, not an outage
    except kvclient.KvError:
        return await render()  # the cluster is unavailable: slower, but still correct


async def main() -> None:
    renders = []

    async def front_page() -> str:
        renders.append(1)
        return "<h1>Tea</h1>"

    async with kvclient.connect("127.0.0.1:7401") as kv:
        pages = kv.store("pages", consistency="strong")
        await pages.delete("/")
        responses = await asyncio.gather(*(cached(pages, "/", front_page) for _ in range(100)))
        print(len(responses), "requests, and the page was rendered", len(renders), "time(s)")


asyncio.run(main())
