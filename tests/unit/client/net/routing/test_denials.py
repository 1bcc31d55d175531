"""A client whose credentials are denied for good raises errors that are not retryable (S20)."""

from __future__ import annotations

import asyncio
from secrets import token_hex
from typing import Any

import pytest

import kvclient
from kvclient.net.addressing.addresses import Address
from kvclient.net.addressing.credentials import Credentials
from kvclient.net.addressing.token_file import TokenFile
from kvclient.net.routing import denials

NODES = [Address(f"db{number}.invalid", 1) for number in range(3)]


def answer(client: denials.Denials, nodes: list[Address], *, admits: bool) -> bool:
    """Let `nodes` answer a handshake, and return whether the client is locked out."""
    denied = kvclient.NotConnected("denied")
    denied.__cause__ = kvclient.AccessDenied("unknown token")
    for node in nodes:
        client.note(node, None if admits else denied)
    return client.final is not None


def test_a_revoked_token_is_final_once_most_nodes_deny_it() -> None:
    credentials = Credentials(token=token_hex())
    client = denials.Denials(credentials)
    answer(client, NODES, admits=True)
    assert [answer(client, [node], admits=False) for node in NODES] == [False, True, True]
    assert answer(denials.Denials(credentials), NODES, admits=False), "a new client of the process knows that too"
    assert not answer(client, NODES, admits=True)


def test_a_token_that_the_nodes_may_have_yet_to_load_gets_a_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    credentials = Credentials(token=token_hex())
    assert not answer(denials.Denials(credentials), NODES, admits=False)
    monkeypatch.setattr(denials, "GRACE_S", 0)
    assert answer(denials.Denials(credentials), NODES, admits=False)


def test_a_token_file_may_be_about_to_be_replaced(tmp_path: Any) -> None:
    client = denials.Denials(Credentials(token=TokenFile(str(tmp_path / "token"), token_hex())))
    answer(client, NODES, admits=True)
    assert not answer(client, NODES, admits=False)


async def new_id(kv: Any) -> None:
    kv.new_operation_id()


CALLS = {
    "get": lambda kv: kv.get("k"),
    "put": lambda kv: kv.put("k", 1),
    "eventual put": lambda kv: kv.put("k", 1, w=1),
    "update": lambda kv: kv.update("k", lambda _: 1),
    "atomically": lambda kv: kv.atomically(lambda tx: tx.get("k")),
    "get_many": lambda kv: kv.get_many(["k"]),
    "count": lambda kv: kv.count(),
    "scan": lambda kv: anext(kv.scan(complete=True)),
    "usage": lambda kv: kv.usage(),
    "lock": lambda kv: kv.lock("k", ttl=10).acquire(),
    "watch": lambda kv: anext(kv.watch("k", wait_for_cluster=True)),
    "watch_prefix": lambda kv: anext(kv.watch_prefix("k", wait_for_cluster=True)),
    "new_operation_id": new_id,
}


async def test_no_call_of_a_locked_out_client_is_retryable_until_it_is_admitted_again(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(denials, "GRACE_S", 0)
    kv = await cluster.connect(timeout=0.05)
    used_id = str(kv.new_operation_id(timeout=60))
    for node in cluster.nodes:
        node.denies = True
        await node.stop()
        await node.start()
    while kv._pool.links or kv._pool.outage.denials.final is None:
        await kv._pool.wait_for_change(1)
    calls = CALLS | {
        "retry": lambda kv: kv.put("retried", 1, operation_id=used_id),
        "connect": lambda _: kvclient.connect(cluster.nodes[0].address),
    }
    errors = await asyncio.gather(*(asyncio.wait_for(call(kv), 5) for call in calls.values()), return_exceptions=True)
    assert {name: error for name, error in zip(calls, errors, strict=True) if getattr(error, "retryable", True)} == {}
    for node in cluster.nodes:
        node.denies = False
    assert await kv.get("k", timeout=30) is None
