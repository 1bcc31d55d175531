"""`kvnode restore --only` refuses a wrong input early, and in little memory."""

from __future__ import annotations

import io
import tracemalloc
from contextlib import ExitStack

import pytest

from kvclient import InvalidRequest
from kvnode.tools.bulk.restore import preview_entries
from kvnode.tools.bulk.restore.selection import Selection

ENTRY = b'{"store":"orders","key":"a","backup":null,"etag":null}\n'


class Endless(io.RawIOBase):
    def __init__(self, start: bytes, repeated: bytes) -> None:
        self.given = 0
        self._rest = start
        self._more = repeated * (100_000 // len(repeated))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer) -> int:
        assert self.given < 6 << 20, "the input is still being read"
        self._rest = self._rest or self._more
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        self.given += size
        return size


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "repeated", "cause"),
    [
        (b"", b"INSERT INTO orders VALUES (12);\n", "line 1: an entry needs the fields"),
        (ENTRY + b'{"key":"', b"x", "line 2: a field is longer than 4"),
        (b'{"', b"x", "line 1: a field is longer than 4"),
        (b'{"backup":{"value":"', b"x", "line 1: a field is longer than 5"),
        (b'{"live":[', b"1,", "line 1: a field is longer than 5"),
        (b"", b" ", "line 1: a field is longer than 4"),
        (b"", ENTRY, "key 'a' is listed over 1,000 times"),
    ],
)
def test_an_endless_input_is_refused_with_its_cause(monkeypatch, start, repeated, cause):
    monkeypatch.setattr(preview_entries, "_SIDE_BYTES_MAX", 5 << 20)
    with pytest.raises(InvalidRequest, match=f"{cause}.*nothing was written"), ExitStack() as stack:
        Selection("-", io.BufferedReader(Endless(start, repeated)), stack)


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", [b'{"orders":[%b{}]}', b'{"key":[%b{}]}', b"[[%b{}]]"])
def test_a_dump_is_refused_as_a_preview_without_being_held_in_memory(wrapper):
    dump = wrapper % (b'{"state":"%b"},' % (b"x" * 100) * 30_000)
    tracemalloc.start()
    try:
        with pytest.raises(InvalidRequest, match="line 1: an entry needs the fields"), ExitStack() as stack:
            Selection("dump", io.BytesIO(dump), stack)
        assert tracemalloc.get_traced_memory()[1] < len(dump)
    finally:
        tracemalloc.stop()
