"""A file past the limits of the backup format is rejected after little work, and a file at the limits is accepted."""

from __future__ import annotations

import gzip
import io
import json
from datetime import UTC, datetime

import pytest

from kvclient import Item
from kvclient.content import NESTING_MAX, encode
from kvclient.errors import InvalidRequest
from kvclient.wire.values import NO_VERSION
from kvnode.tools.bulk.backup import archive, archive_limits

HEADER = gzip.compress(b'{"backup":1}\n')
START = gzip.compress(b'{"store":"default","key":"k","value":"')
MIB = 1 << 20
# `gzip` reads 128 KiB ahead. That lowers the measured ratio, so the line's limit is reached first.
ENDLESS_LINE = "line 2 is longer than 65 MiB"


def backup_of(value: object) -> bytes:
    file, tally, items = io.BytesIO(), archive.Tally("value"), [Item("k", NO_VERSION, encode(value), 0, 1)]
    writer = archive.Writer(file)
    writer.add(items, tally.add("default", items))
    writer.end(datetime.now(UTC), datetime.now(UTC), {"default": tally})
    return file.getvalue()


@pytest.mark.parametrize(
    ("start", "repeated", "reason"),
    [
        (b"", bytes(MIB), "line 1 is not a JSON object"),
        (HEADER, b"\n" * MIB, "line 2 is not a JSON object"),
        (HEADER, b'{"key":"k","value":1}\n' * 50_000, "line 3 repeats an earlier line"),
        (HEADER + START, b"a" * MIB, ENDLESS_LINE),
        (HEADER + START, b'",' + b"[" * MIB, "nested deeper than 200 levels"),
        (HEADER, b"", "contains no data"),
    ],
    ids=["zeros", "blank lines", "one line repeated", "endless line", "nesting", "no content"],
)
def test_a_bomb_is_rejected_before_it_is_read(start: bytes, repeated: bytes, reason: str) -> None:
    member = gzip.compress(repeated)
    file = io.BytesIO(start + member * (4 * MIB // len(member)))
    with pytest.raises(InvalidRequest, match=reason):
        archive.check(file, "file")
    assert file.tell() < MIB


def test_a_line_past_the_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_limits, "LINE_BYTES_MAX", MIB)
    with pytest.raises(InvalidRequest, match="line 2 is longer than 1 MiB"):
        archive.check(io.BytesIO(backup_of("a" * MIB)), "file")


@pytest.mark.slow
def test_the_most_compressible_backup_is_accepted() -> None:
    assert archive.check(io.BytesIO(backup_of(bytes(24 * MIB))), "file").keys == 1


@pytest.mark.parametrize("shift", range(7))
def test_the_deepest_value_is_accepted_and_brackets_in_strings_do_not_count(shift: int) -> None:
    deep = json.loads("[" * (NESTING_MAX - 1) + "]" * (NESTING_MAX - 1))
    assert archive.check(io.BytesIO(backup_of(["a" * shift + '\\"[{[' * 30_000, "\\", deep])), "file").keys == 1
