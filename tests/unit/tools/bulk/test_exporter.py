"""An interrupted export is never mistaken for a complete one."""

from __future__ import annotations

import fcntl
import os
import time
from pathlib import Path
from typing import Any

import pytest

import kvclient
from kvclient.errors import ConfigError, InvalidRequest
from kvnode.server import messages as m
from kvnode.tools.bulk import exporter, jsonl

LINES = [b'{"key":"a","value":1}', b'{"key":"b","value":1}', b'{"key":"c","value":1}']


def job(output: Path | None = None, store: str = "default") -> exporter.ExportJob:
    return exporter.ExportJob(store, "", output, "test")


async def fill(cluster: Any) -> kvclient.Kv:
    """Write three keys, and limit scan pages to one key."""
    cluster.limits["scan_page_max"] = 1
    kv: kvclient.Kv = await cluster.connect()
    await kv.put_many(dict.fromkeys("abc", 1))
    return kv


def fail_behind(cluster: Any, key: str) -> None:
    """Make every node reject scans that continue from `key` or later."""

    def rule(message: list[Any]) -> Any:
        is_behind = type(message) is m.Scan and message.store and message.after >= key
        return cluster.nodes[0].failed(message, "overloaded", text="enough") if is_behind else None

    cluster.everywhere(rule)


async def test_an_interrupted_export_to_stdout_ends_with_a_line_that_import_rejects(
    cluster: Any, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    kv = await fill(cluster)
    await exporter.export(kv, job())
    assert capsysbinary.readouterr().out.splitlines() == LINES
    fail_behind(cluster, "a")
    with pytest.raises(kvclient.Overloaded):
        await exporter.export(kv, job())
    last = capsysbinary.readouterr().out.splitlines()[-1]
    with pytest.raises(InvalidRequest, match=r"the export is incomplete .*; run the export again"):
        jsonl.parse(last)


async def test_the_file_appears_only_when_complete_and_an_interrupted_export_resumes(
    cluster: Any, tmp_path: Path
) -> None:
    kv, output = await fill(cluster), tmp_path / "out.jsonl"
    partial = exporter.partial_path(job(output))
    partial.write_bytes(LINES[0] + b"\n" + LINES[1][:9])
    fail_behind(cluster, "a")
    with pytest.raises(kvclient.Overloaded):
        await exporter.export(kv, job(output))
    assert not output.exists()
    assert partial.read_bytes() == LINES[0] + b"\n"
    cluster.everywhere(None)
    assert (await exporter.export(kv, job(output))).lines == 3
    assert output.read_bytes().splitlines() == LINES
    assert list(tmp_path.iterdir()) == [output]


async def test_a_stale_interrupted_export_starts_over(cluster: Any, tmp_path: Path) -> None:
    """Otherwise one file would mix old and current values."""
    kv, output = await fill(cluster), tmp_path / "out.jsonl"
    partial = exporter.partial_path(job(output))
    partial.write_bytes(b'{"key":"a","value":"old"}\n')
    long_ago = time.time() - exporter.RESUME_S - 1
    os.utime(partial, (long_ago, long_ago))
    await exporter.export(kv, job(output))
    assert output.read_bytes().splitlines() == LINES


async def test_an_export_of_all_stores_resumes_in_the_interrupted_store(cluster: Any, tmp_path: Path) -> None:
    kv, output = await fill(cluster), tmp_path / "out.jsonl"
    await kv.store("z").put("a", 1)
    await kv.store("a").put("z", 1)
    everything = job(output, store="")
    await exporter.export(kv, everything)
    whole = output.read_bytes()
    assert [line.store + line.key for raw in whole.splitlines() if (line := jsonl.parse(raw))] == [
        "az", "defaulta", "defaultb", "defaultc", "za"
    ]  # fmt: skip
    for count in range(6):
        exporter.partial_path(everything).write_bytes(b"".join(whole.splitlines(keepends=True)[:count]))
        await exporter.export(kv, everything)
        assert output.read_bytes() == whole


async def test_two_exports_do_not_write_into_one_file(cluster: Any, tmp_path: Path) -> None:
    kv, output = await fill(cluster), tmp_path / "out.jsonl"
    with exporter.partial_path(job(output)).open("wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        with pytest.raises(ConfigError, match="another export is writing"):
            await exporter.export(kv, job(output))
