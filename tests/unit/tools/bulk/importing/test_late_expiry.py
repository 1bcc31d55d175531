"""An expiry field that appears only in a late record stops the import of a file before it connects."""

from __future__ import annotations

import gzip
import io
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvnode.local.plan import free_ports
from kvnode.tools.bulk.importing import late_expiry, streams
from kvnode.tools.bulk.importing.columns import Columns
from kvnode.tools.bulk.importing.expiry import UnexplainedExpiry
from kvnode.tools.bulk.importing.formats import ReadOptions
from kvnode.tools.cli.app import cli

RECORDS = [{"id": "a", "note": "x" * streams.CHUNK_BYTES}, {"invalid": 1}, {"id": "b", "ttl": 1}]
LINES = "\n".join(map(json.dumps, RECORDS))
BY_ID = Columns(("id",))


@pytest.mark.parametrize("data", [LINES.encode(), LINES.encode("utf-16"), gzip.compress(LINES.encode())], ids=len)
def test_the_last_record_is_checked(data: bytes) -> None:
    with pytest.raises(UnexplainedExpiry, match=r'^line 3: "ttl"'):
        late_expiry.check(io.BytesIO(data), "codes.jsonl", ReadOptions(columns=BY_ID))


@pytest.mark.parametrize(
    ("text", "columns"),
    [
        (LINES, BY_ID._replace(data=("ttl",))),
        (LINES, BY_ID._replace(expiry="ttl")),
        ('{"id": "a", "card": {"expiry": "12/31"}}', BY_ID),
        ('{"ttl": "a", "value": 1}', Columns(("ttl",))),
    ],
    ids=["data", "expiry", "nested", "key"],
)
def test_an_explained_or_nested_field_passes_and_the_file_is_rewound(text: str, columns: Columns) -> None:
    file = io.BytesIO(text.encode())
    late_expiry.check(file, "codes.jsonl", ReadOptions(columns=columns))
    assert file.tell() == 0


def test_the_command_stops_before_it_connects(tmp_path: Path) -> None:
    (tmp_path / "codes.jsonl").write_text(LINES)
    words = ["import", str(tmp_path / "codes.jsonl"), "--key-column", "id", "--keep-going", "--ttl", "60"]
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with pytest.raises(UnexplainedExpiry):
        CliRunner().invoke(cli, [*words, "--address", address, "--timeout", "1"], catch_exceptions=False)
