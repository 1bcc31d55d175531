"""The cluster's health is queried at most once per second, however many callers check it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvclient
from kvnode.dapr.http import health
from kvnode.dapr.http.health import QuorumHealth
from kvnode.server import messages as m


@pytest.fixture
def quorums(kv: kvclient.Kv) -> QuorumHealth:
    return QuorumHealth(kv, lambda: ["users", "default", "users"])


async def test_many_callers_cause_one_status_request_per_node(cluster: Any, quorums: QuorumHealth) -> None:
    assert await asyncio.gather(*(quorums.check() for _ in range(50))) == [""] * 50
    assert await quorums.check() == ""
    assert len(cluster.requests(m.Status)) == 3


async def test_a_missing_quorum_is_reported(
    cluster: Any, quorums: QuorumHealth, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "CACHE_S", 0.0)
    alone = {"state": "serving", "peers": {}}
    cluster.everywhere(lambda message: m.Result(message.number, alone))
    assert "no quorum" in await quorums.check()
    cluster.everywhere(None)
    assert await quorums.check() == ""


async def test_a_cancelled_caller_does_not_affect_the_others(cluster: Any, quorums: QuorumHealth) -> None:
    cluster.everywhere(lambda message: "hold")
    first = asyncio.ensure_future(quorums.check())
    await cluster.nodes[0].received(1, m.Status)
    others = [asyncio.ensure_future(quorums.check()) for _ in range(3)]
    first.cancel()
    cluster.everywhere(None)
    assert await asyncio.gather(*others) == [""] * 3
