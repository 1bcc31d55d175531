"""Output survives streams that are not UTF-8: nothing raises, JSON stays lossless, and raw values stay bytes."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable
from typing import Any

import pytest
from support.scripted_cluster import ScriptedCluster

from kvclient import Item
from kvnode.tools.cli import app
from kvnode.tools.cli.options import ClusterOptions

TEXT = "Zo\u00eb \u6771\u4eac \U0001fad6"
Run = Callable[..., tuple[object, bytes, bytes]]


@pytest.fixture(params=["ascii", "latin-1", "cp1252", "shift_jis"])
def encoding(request: Any) -> str:
    return request.param


@pytest.fixture(params=[False, True], ids=["pipe", "terminal"])
def run(request: Any, encoding: str, monkeypatch: pytest.MonkeyPatch) -> Run:
    """A function that runs a command whose cluster call returns `result`, and returns exit code, stdout and stderr."""

    class Stream(io.TextIOWrapper):
        def isatty(self) -> bool:
            return request.param

    def run(result: object, *arguments: str) -> tuple[object, bytes, bytes]:
        out, err = io.BytesIO(), io.BytesIO()
        streams = Stream(out, encoding), Stream(err, encoding)
        with monkeypatch.context() as patch, pytest.raises(SystemExit) as ended:  # noqa: PT012
            for method in ("run", "use"):
                patch.setattr(ClusterOptions, method, lambda *_, **__: result)
            patch.setattr(app.logs, "configure", lambda *_, **__: None)
            patch.setattr(app.os, "umask", lambda _: 0)
            patch.setattr(sys, "stdout", streams[0])
            patch.setattr(sys, "stderr", streams[1])
            patch.setattr(sys, "argv", ["kvnode", *arguments])
            app.main()
        return ended.value.code, out.getvalue(), err.getvalue()

    return run


@pytest.fixture
async def item() -> Item:
    cluster = ScriptedCluster()
    await cluster.start()
    written = await (await cluster.connect()).put(TEXT, TEXT)
    await cluster.close()
    return written


def test_json_is_ascii_and_lossless(run: Run, item: Item) -> None:
    def parse(result: object, *arguments: str) -> Any:
        code, out, _ = run(result, *arguments)
        assert code == 0
        return json.loads(out.decode("ascii"))

    assert parse(item, "get", TEXT) == TEXT
    assert parse(item, "get", TEXT, "--json")["value"] == TEXT
    assert parse({TEXT: item}, "get", "--snapshot", TEXT, "--json")["key"] == TEXT
    assert parse(item, "put", TEXT, "1", "--json")["key"] == TEXT


def test_the_value_column_of_a_listing_is_valid_json(run: Run, item: Item) -> None:
    _, out, _ = run({TEXT: item}, "get", "--snapshot", TEXT)
    assert json.loads(out.partition(b"\t")[2]) == TEXT


def test_a_raw_value_is_not_converted(run: Run, item: Item) -> None:
    code, out, _ = run(item, "get", TEXT, "--raw")
    assert (code, out.removesuffix(b"\n")) == (0, TEXT.encode())


def test_tables_and_errors_are_printed(run: Run) -> None:
    store = {"type": "value", "has_keys": True, "replicas": 3, "ttl_s": 0}
    store |= {"consistency": "eventual", "concurrency": "last-write"}
    code, out, _ = run({TEXT: store}, "stores")
    assert code == 0
    assert b"Zo" in out
    code, _, err = run(None, "get", "k", "--consistency", TEXT)
    assert code == 2
    assert b"Zo" in err
