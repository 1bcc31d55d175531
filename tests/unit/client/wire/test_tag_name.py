"""The search for a hash tag, which uses a loop for nearby bytes and `bytes.find` for the others (R162)."""

from __future__ import annotations

from itertools import product

from kvclient.wire.values import tag_name


def test_a_tag_is_found_at_any_distance() -> None:
    for store, before, tag in product([b"x" * size for size in range(20)], repeat=3):
        unclosed = store + b"{\0" + before + b"{" + tag
        assert tag_name(unclosed + b"}{y}") == (tag and store + b"{\0" + tag)
        assert tag_name(unclosed) == tag_name(store + b"\0" + before + b"}") == b""
