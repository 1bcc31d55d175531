"""Mutants that make a watch return an outdated state (R80)."""

from __future__ import annotations

import asyncio
from typing import Any

from kvclient import runtime
from kvclient.ops.watches import watch
from kvnode.server import messages as m
from scripts.harness.simulator.patching import Patcher


def watch_polls_random_replica(patch: Patcher) -> None:
    """Implement a watch naively, by polling a random replica each time."""

    async def polled(context: Any, name: bytes, body: bytes) -> bytes:
        await asyncio.sleep(0.01)
        links = context.router.others()
        if not links:
            return body
        link = links[int(runtime.fraction() * len(links))]
        reply = await link.send_request(m.Get(0, name, 0, 1, 1000, 0), context.loop.time() + 1.0)
        return reply.body if isinstance(reply, m.ItemReply) else body

    patch.setattr(watch, "_wait_for_change", polled)
