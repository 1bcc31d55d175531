"""`new_item` bypasses the constructor of `Item`, and must give the same item (decision 0006)."""

from __future__ import annotations

import pickle

import pytest

from kvclient.item import Item
from kvclient.ops.requests.results import new_item
from kvclient.wire.values import BODY_HEADER_BYTES, VERSION_BYTES, Version, body_pack

VERSION = Version(bytes(range(VERSION_BYTES)))


@pytest.mark.parametrize("times", [(2000, 1000), body_pack(VERSION, 2000, 1000, b"\0v")[:BODY_HEADER_BYTES]])
def test_new_item_equals_a_constructed_item_in_every_field(times):
    fast, plain = new_item("k", VERSION, b"\0v", times, {"a": 1}), Item("k", VERSION, b"\0v", 2000, 1000, {"a": 1})
    assert all(hasattr(fast, slot) for slot in Item.__slots__)
    assert (fast, hash(fast), repr(fast)) == (plain, hash(plain), repr(plain))
    assert pickle.dumps(fast) == pickle.dumps(plain)
