"""Combining EXPLAIN replies: each replica reports its own state, and a partitioned one does not hide the others."""

from __future__ import annotations

import asyncio
from typing import Any

import kvclient
from kvclient.ops.requests import explain
from kvnode.server import messages as m

OWNERS = ["n1", "n2", "n3"]
REFUSED, AT_ONCE = "is refused: too few replicas answer", "answers at once"


def explain_reply(strong_read: str, **digests: str) -> dict[str, Any]:
    """Build one node's EXPLAIN reply from the digest that it has of each replica; "" means not connected."""
    replicas = [
        {"node": name, "digest": digest} if digest else {"node": name, "error": "not connected"}
        for name, digest in digests.items()
    ]
    return {"strong_read": strong_read, "replicas": replicas}


CUT = {"n1": explain_reply(REFUSED, n1="old", n2="", n3=""), "n2": explain_reply(AT_ONCE, n1="", n2="new", n3="new")}


def test_a_partitioned_primary_contributes_only_its_own_state() -> None:
    replies = {**CUT, "n3": explain_reply(AT_ONCE, n1="", n2="new", n3="new")}
    together = explain._combine(OWNERS, replies, {})
    assert [replica["digest"] for replica in together["replicas"]] == ["old", "new", "new"]
    assert (together["differ"], together["agree"]) == (True, False)
    assert explain._reads(OWNERS, replies) == {
        "strong_read": AT_ONCE,
        "strong_read_by": "n2",
        "eventual_read_by": "n1",
        "together": None,
    }


def test_the_state_of_an_unreachable_replica_is_taken_from_another_replica() -> None:
    together = explain._combine(OWNERS, CUT, {"n3": "no connection"})
    assert together["replicas"][2]["digest"] == "new"
    alone = explain._combine(OWNERS, {"n1": CUT["n1"]}, {"n2": "no connection"})
    assert [replica.get("error") for replica in alone["replicas"]] == [None, "no connection", "no reply"]
    assert (alone["differ"], alone["agree"]) == (False, False)


def test_a_strong_read_is_refused_only_if_every_replica_would_refuse_it() -> None:
    replies = {name: explain_reply(REFUSED, n1="x", n2="x", n3="x") for name in OWNERS[:2]}
    assert explain._reads(OWNERS[:2], replies)["strong_read"] == REFUSED
    assert explain._reads(OWNERS[:2], replies)["strong_read_by"] == ""
    assert explain._reads([], {})["strong_read"].startswith("is refused")


async def test_a_node_lost_while_awaiting_another_gets_its_own_error(cluster: Any, kv: kvclient.Kv) -> None:
    slow, lost, _ = cluster.nodes
    slow.rule, lost.rule = lambda message: slow.HOLD, lambda message: lost.DROP
    asking = asyncio.ensure_future(kv.status())
    await slow.received(1, m.Status)
    while lost.name in kv._pool.links:
        await kv._pool.wait_for_change(5)
    slow.release()
    stats = await asking
    assert stats[lost.name]["error"] == "the connection to n2 was lost while waiting for the reply"


def test_transaction_details_from_a_node_are_included() -> None:
    details = {"held_by": {"decided_at": "users/ada"}, "owes": ["users/bob"]}
    assert explain._reads(["n2"], {"n2": CUT["n2"] | details}).items() >= details.items()


async def test_a_copy_has_the_time_of_its_write(kv: Any) -> None:
    item = await kv.put("k", 1, consistency="strong")
    copies = [replica["shows"] for replica in (await kv.explain("k"))["replicas"] if replica["shows"]]
    assert {copy["created_ms"] for copy in copies} == {round(item.created_at.timestamp() * 1000)}
