"""R201: after an overdue `GetMany`, hedges need no budget until the node answers."""

from __future__ import annotations

import asyncio
from math import inf

import pytest

from kvclient.net.connections.hedge_timer import HedgeTimer
from kvclient.net.connections.hedging import READ
from kvclient.net.connections.node_health import NodeHealth
from kvclient.net.connections.replies import Pending
from kvclient.net.connections.request_table import RequestTable
from kvclient.wire.client_messages import ItemReply


@pytest.mark.parametrize("expires", [True, False])
def test_only_an_answer_ends_the_free_hedges(expires: bool) -> None:
    async def is_hedged() -> bool:
        loop, health = asyncio.get_running_loop(), NodeHealth()
        requests = RequestTable(loop, health, lambda: None)
        timer = HedgeTimer(loop, requests, health.outlier, lambda: False, lambda: False)
        earlier, read = (Pending(loop.create_future(), deadline_s, READ, False, None) for deadline_s in (0.0, inf))
        number = requests.add(earlier)
        requests.add(read)
        timer.policy.note_overload()  # this empties the budget
        timer.note_late_batch()
        if not expires:
            requests.resolve(number, ItemReply(number, b"", {}))
        await earlier.future
        read.waited_s = inf
        timer.check()
        return read.is_reported

    assert asyncio.run(is_hedged()) == expires
