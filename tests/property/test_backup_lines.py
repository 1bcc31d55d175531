"""The shortcut for a backup's usual lines gives the same bytes as an export."""

from __future__ import annotations

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvclient import Item
from kvclient.wire.values import NO_VERSION
from kvnode.tools.bulk import jsonl

pytestmark = pytest.mark.slow

VALUES = st.recursive(
    st.none() | st.integers() | st.floats() | st.text(), lambda each: st.lists(each) | st.dictionaries(st.text(), each)
)
TEXTS = st.builds(json.dumps, VALUES, ensure_ascii=st.booleans(), indent=st.sampled_from([None, None, 1]))
PAYLOADS = TEXTS.map(str.encode) | st.binary() | st.text('[]{}",:\\u0d8e19.- \t\r\x00\x7f', max_size=8).map(str.encode)
ODD = (
    b"1e999",
    b"[" * 201 + b"]" * 201,
    b'"\\ud800"',
    b'"\xff"',
    b'"\xed\xa0\x80"',
    b'"\t"',
    b" 1",
    b"1\t",
    b"[1,\r2]",
)


@given(key=st.text(), tag=st.sampled_from([b"\0", b"\1", b"\1"]), payload=PAYLOADS, expires_ms=st.integers(0, 2000))
@example(key="k", tag=b"\1", payload=b"9" * 5000, expires_ms=0)
def test_the_lines_of_a_backup_are_those_of_an_export(key, tag, payload, expires_ms) -> None:
    items = [Item(key, NO_VERSION, tag + each, expires_ms, 1) for each in (payload, *ODD)]
    expected = [jsonl.dump(item, jsonl.json_text(item), store="s%", explicit_expiry=True).encode() for item in items]
    assert jsonl.dump_all("s%", items) == expected
