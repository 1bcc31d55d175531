"""Parsing and validation of the input lines of `kvnode transact`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from kvclient import Check, Delete, Put, RawJson
from kvclient.errors import InvalidRequest
from kvnode.tools.admin import output
from kvnode.tools.cli.options import ClusterOptions
from kvnode.tools.cli.transact import parse_operation, transact


@pytest.mark.parametrize(
    ("line", "key", "operation"),
    [
        ('{"key":"k","value":{"b": 1.0,  "a":9}}', "k", Put(RawJson('{"b": 1.0,  "a":9}'))),
        ('{"key":"k","value":null,"etag":"x","ttl":60}', "k", Put(RawJson("null"), etag="x", ttl=60)),
        ('{"key":"k","base64":"AAE=","create":true,"ttl":"never"}', "k", Put(b"\0\1", create=True, ttl="never")),
        ('{"key":"k","store":"s","delete":true,"etag":"x"}', ("s", "k"), Delete("x")),
        ('{"key":"k","check":true}', "k", Check()),
        ('{"key":"k","check":true,"etag":"x"}', "k", Check("x")),
    ],
)
def test_a_line_is_one_operation(line: str, key: Any, operation: Any) -> None:
    assert parse_operation(line.encode()) == (key, operation)


@pytest.mark.parametrize(
    "line",
    [
        "[]",
        "{",
        "{}",
        '{"key":"k"}',
        '{"value":1}',
        '{"key":1,"value":1}',
        '{"key":"k","store":1,"value":1}',
        '{"key":"k","value":1,"delete":true}',
        '{"key":"k","value":1,"json":"1"}',
        '{"key":"k","delete":false}',
        '{"key":"k","delete":true,"ttl":1}',
        '{"key":"k","check":true,"create":true}',
        '{"key":"k","value":1,"create":"no"}',
        '{"key":"k","value":1,"etags":"x"}',
        '{"key":"k","base64":"?"}',
        '{"key":"k","siblings":[]}',
    ],
)
def test_an_invalid_line_is_rejected(line: str) -> None:
    with pytest.raises(InvalidRequest):
        parse_operation(line.encode())


@pytest.mark.parametrize(("is_terminal", "label"), [(True, "ETag: "), (False, "")])
def test_an_etag_has_a_label_only_on_a_terminal(is_terminal: bool, label: str, monkeypatch) -> None:
    monkeypatch.setattr(ClusterOptions, "run", lambda *_: {"ada": SimpleNamespace(etag="7f"), "old": None})
    monkeypatch.setattr(output, "is_terminal", lambda stream: is_terminal)
    result = CliRunner().invoke(transact, ["-"], input='{"key": "ada", "value": 1}', catch_exceptions=False)
    assert result.stdout == f"ada\t{label}7f\nold\tdeleted\n"
