"""A client whose outbox is full still gets a reply, with the correct outcome (R21)."""

from __future__ import annotations

from typing import Any

import pytest
from world import Call, World, name_of

from kvclient.wire import messages as m
from kvnode.config import StoreConfig


def fill_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Call, "send_short", Call.send, raising=False)
    monkeypatch.setattr(Call, "send", lambda *_: False)


def reply(world: World, call: Call) -> Any:
    world.run()
    assert call.reply is not None, "after a GOODBYE `drained` or `idle`, no answer means not applied"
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
