"""A client whose outbox is full still gets a reply, with the correct outcome (R21)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from support.world import Call, World, name_of

from kvnode.config import StoreConfig
from kvnode.server import messages as m


def fill_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Call, "send_short", Call.send, raising=False)
    monkeypatch.setattr(Call, "send", lambda *_: False)


def reply(world: World, call: Call) -> Any:
    world.run()
    assert call.reply is not None, "after a GOODBYE `drained` or `idle`, a missing reply means not applied"
    return call.reply


@pytest.mark.parametrize("at", range(4))  # one of the four nodes forwards
def test_an_applied_add_is_never_reported_as_not_applied(monkeypatch: pytest.MonkeyPatch, at: int) -> None:
    world = World(4, store=StoreConfig("default", type="counter", replicas=3))
    fill_links(monkeypatch)
    call = world.request(at, m.Merge, name_of("k"), 3, 5000, m.ADD, b"\x017", 0, b"")
    assert isinstance(reply(world, call), m.ItemReply)


def test_short_replies_are_sent_and_long_ones_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    fill_links(monkeypatch)
    assert isinstance(reply(world, world.put("k", b"v")), m.Applied)
    assert reply(world, world.get("", 0)).code == "invalid-request"
    assert reply(world, world.transact(dict.fromkeys("abcdefghijklmnop", b"v"))).outcome == "unknown"
    for read in (world.get("k"), world.request(0, m.Status), world.request(0, m.Scan, "default", "", [0], "", 10, 0)):
        assert (reply(world, read).outcome, read.code) == ("not applied", "overloaded")


@pytest.mark.parametrize(
    ("send", "needed", "is_write"),
    [
        (lambda world: world.put("k", b"v", 0), 2, True),
        (lambda world: world.put("k", b"v", 0, w=3), 3, True),
        (lambda world: world.write("k", b"v", 0, w=2), 2, True),
        (lambda world: world.transact({"a": b"1", "b": b"2"}, at=0), 2, True),
        (lambda world: world.get("k", 0), 2, False),
        (lambda world: world.get("k", 0, strong=False, r=3), 3, False),
    ],
    ids=["strong put", "strong put, w=3", "eventual put", "transaction", "strong get", "eventual get"],
)
def test_a_no_quorum_error_gives_the_counts_and_the_nodes_that_are_down(
    send: Callable[[World], Call], needed: int, is_write: bool
) -> None:
    world = World(3)
    world.crash(1)
    world.crash(2)
    call = send(world)
    world.run(0.1)
    expected = f"no quorum: 1 of 3 replicas reachable, {needed} needed (n1 cannot reach n2 or n3)"
    assert (call.code, call.reply.text) == ("quorum-unreachable", expected + "; the write was not applied" * is_write)


def test_a_no_quorum_error_names_a_single_node_that_is_down() -> None:
    world = World(3)
    world.crash(2)
    text = reply(world, world.get("k", 0, strong=False, r=3)).text
    assert text == "no quorum: 2 of 3 replicas reachable, 3 needed (n1 cannot reach n3)"


def test_a_node_that_cannot_forward_reports_the_quorum_that_the_request_needs() -> None:
    world = World(4)
    outsider = next(index for index in range(4) if index not in world.owners("k"))
    for index in world.owners("k"):
        world.crash(index)
    text = reply(world, world.put("k", b"v", outsider)).text
    assert text.startswith("no quorum: 0 of 3 replicas reachable, 2 needed (")
