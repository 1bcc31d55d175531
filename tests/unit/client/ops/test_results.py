"""`new_item` and `item_read` bypass the constructor of `Item`, and must give the same item (decision 0006)."""

from __future__ import annotations

import pickle
from operator import attrgetter

import pytest

from kvclient.item import Item, TypedItem, item_content, item_from_body
from kvclient.ops.requests.results import item_read, new_item
from kvclient.wire.values import BODY_HEADER_BYTES, VERSION_BYTES, Version, body_pack

VERSION = Version(bytes(range(VERSION_BYTES)))


@pytest.mark.parametrize("times", [(2000, 1000), body_pack(VERSION, 2000, 1000, b"\0v")[:BODY_HEADER_BYTES]])
def test_new_item_equals_a_constructed_item_in_every_field(times):
    fast, plain = new_item("k", VERSION, b"\0v", times, {"a": 1}), Item("k", VERSION, b"\0v", 2000, 1000, {"a": 1})
    assert all(hasattr(fast, slot) for slot in Item.__slots__)
    assert (fast, hash(fast), repr(fast)) == (plain, hash(plain), repr(plain))
    assert pickle.dumps(fast) == pickle.dumps(plain)


USES = {
    **{name: attrgetter(name) for name, member in vars(Item).items() if isinstance(member, property)},
    "content": item_content,
    "pickle": pickle.dumps,
    "repr": repr,
    "model": lambda item: TypedItem(item, lambda key, content: content).value,
    "raw of a model": lambda item: TypedItem(item, lambda key, content: 1).raw,
}


@pytest.mark.parametrize("content", [b"\0", b"\0v", b'\1"v"'], ids=["empty bytes", "bytes", "JSON"])
def test_an_item_from_a_read_equals_a_constructed_item_in_every_use(content):
    body = body_pack(VERSION, 2000, 1000, content)
    fast = {name: use(item_read("k", VERSION, body, {"a": 1})) for name, use in USES.items()}
    assert fast == {name: use(item_from_body("k", body, {"a": 1})) for name, use in USES.items()}
