"""Resuming an import in every kind of format, and the progress files of release 0.1."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.scripted_cluster import ScriptedCluster

from kvclient.errors import AccessDenied, OutcomeUnknown, QuorumUnreachable
from kvclient.net.addressing.addresses import parse_seeds
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk.importing import importer, seen_keys
from kvnode.tools.bulk.importing.report import USAGE, Report


def own_lines(keys: str) -> str:
    return "".join(json.dumps({"key": key, "value": 1}) + "\n" for key in keys)


@pytest.fixture
async def cluster() -> AsyncIterator[ScriptedCluster]:
    scripted = ScriptedCluster()
    await scripted.start()
    yield scripted
    await scripted.close()


async def run(
    cluster: ScriptedCluster,
    file: Path,
    *,
    keep_going: bool = False,
    concurrency: int = 1,
    timeout: float = 5.0,
    **prefixes: str,
) -> Report:
    job = importer.ImportJob(str(file), "default", True, timeout, "strong", concurrency, keep_going, None, again=False)
    target = Target(parse_seeds([node.address for node in cluster.nodes]).addresses, ())
    return await asyncio.to_thread(importer.run_import, job._replace(**prefixes), target)


async def test_a_progress_file_of_release_0_1_does_not_stop_an_import(cluster: ScriptedCluster, tmp_path: Path) -> None:
    file, left = tmp_path / "nightly.jsonl", tmp_path / "nightly.jsonl.kvnode-import"
    file.write_text('{"key": "ada", "value": 1}\n')
    left.write_text(json.dumps({"format": 1, "source": {"digest": "0" * 32, "lines": 1}, "done": 1, "bad": 0}))
    report = await run(cluster, file)
    assert (report.written, report.is_complete, left.exists()) == (1, True, False)


@pytest.mark.patches
@pytest.mark.parametrize("text", ['key,value\n\na,"1\n"\n,\nb,2\nc,3\nd,4\n', '{"a": 1, "b": 2, "c": 3, "d": 4}'])
async def test_an_import_resumes_at_the_rejected_entry(
    cluster: ScriptedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    file, keys = tmp_path / "data", []
    file.write_text(text)

    async def put(self: object, store: object, line: importer.jsonl.Line, *_: object) -> None:
        keys.append(line.key)
        if len(keys) == 3:
            raise AccessDenied("not now")

    monkeypatch.setattr(importer.Importer, "_put", put)
    assert "incomplete: use a user who has that permission, and run" in (await run(cluster, file)).describe()
    report = await run(cluster, file)
    assert (keys, report.before, report.written, report.is_complete) == (list("abccd"), 2, 2, True)


@pytest.mark.patches
async def test_an_import_limits_the_bytes_in_flight(cluster, tmp_path, monkeypatch) -> None:
    file, writing, counts = tmp_path / "data.jsonl", set(), []
    file.write_text("".join(json.dumps({"key": f"k{number}", "value": "v" * 1000}) + "\n" for number in range(20)))

    async def put(self, store, line, *_) -> None:
        writing.add(line.key)
        counts.append(len(writing))
        await asyncio.sleep(0.001)
        writing.remove(line.key)

    monkeypatch.setattr(importer.Importer, "_put", put)
    monkeypatch.setattr(importer, "BYTES_IN_FLIGHT_MAX", 2500)
    assert (await run(cluster, file, concurrency=64)).written == 20
    assert max(counts) == 3


@pytest.mark.patches
async def test_a_retry_after_a_lost_quorum_may_take_the_rest_of_the_timeout(cluster, tmp_path, monkeypatch):
    """With less time, a slow response would turn a write that was definitely rejected into an unknown outcome."""
    file, timeouts = tmp_path / "data.jsonl", []
    file.write_text('{"key": "k", "value": 1}\n')

    async def put(self, store, line, value, options):
        timeouts.append(options.get("timeout"))
        if len(timeouts) == 1:
            raise QuorumUnreachable("no quorum")

    monkeypatch.setattr(importer.Importer, "_put", put)
    monkeypatch.setattr(importer, "NO_QUORUM_RETRY_S", 60.0)
    assert (await run(cluster, file, timeout=600)).written == 1
    assert timeouts[1] > 60


@pytest.mark.patches
async def test_an_unknown_outcome_after_a_lost_quorum_is_retried_until_the_timeout(cluster, tmp_path, monkeypatch):
    file, now = tmp_path / "data.jsonl", [0.0]
    file.write_text('{"key": "k", "value": 1}\n')
    failures = [QuorumUnreachable("no quorum"), OutcomeUnknown("no response"), QuorumUnreachable("no quorum")]

    async def put(*_):
        now[0] += 2
        if failures:
            raise failures.pop(0)

    monkeypatch.setattr(importer.Importer, "_put", put)
    monkeypatch.setattr(importer, "time", SimpleNamespace(monotonic=lambda: now[0]))
    report = await run(cluster, file, timeout=600)
    assert (report.written, report.unknown) == (1, 0)


@pytest.mark.parametrize(("kind", "code", "verdict"), [("doubts", 0, "may be incomplete"), ("gaps", 2, "incomplete")])
def test_only_data_that_is_known_to_be_missing_fails_an_import(kind: str, code: int, verdict: str) -> None:
    report = Report("default", is_complete=True, **{kind: ["a cause"]})
    assert (report.exit_code, report.stats()["complete"]) == (code, not code)
    assert f"; {verdict}: a cause" in report.conclude()


async def test_truncated_input_is_incomplete_even_with_keep_going(cluster: ScriptedCluster, tmp_path: Path) -> None:
    file = tmp_path / "data.json"
    file.write_text('[{"key": "a", "value": 1},\n{"key": 2},\n{"key": "c", "val')
    report = await run(cluster, file, keep_going=True)
    assert (report.written, report.bad, report.is_complete, report.exit_code) == (1, 2, False, USAGE)
    assert [problem.partition(":")[0] for problem in report.problems] == ["line 2, record 2", "line 3"]


@pytest.mark.parametrize("text", ["key,value\na,1\nb\n", 'key,value\na,"1\n', '[{"id": 1}]'])
async def test_a_refused_file_leaves_no_progress_file(cluster: ScriptedCluster, tmp_path: Path, text: str) -> None:
    file = tmp_path / "data"
    file.write_text(text)
    assert (await run(cluster, file)).exit_code == USAGE
    assert not file.with_suffix(".kvnode-import").exists()


async def test_keep_going_resumes_a_long_import_at_its_invalid_line(cluster: ScriptedCluster, tmp_path: Path) -> None:
    file = tmp_path / "data.csv"
    file.write_text("key,value" + "\n" * importer.RESUMED_LINES_MIN + "a,1\nb\nc,3\n")
    assert not (await run(cluster, file)).is_complete
    report = await run(cluster, file, keep_going=True)
    assert (report.before, report.bad, report.written, report.is_complete) == (1, 1, 1, True)


@pytest.mark.parametrize(
    ("text", "ending"),
    [
        ("key,value\na,1\nb,2\n", "; complete"),
        ("key,value\na,1\nb,2\na,3\na,4\n", "; incomplete: 2 lines overwritten"),
        (own_lines("abaa"), "; 2 repeated an earlier key, whose last value wins; complete"),
        (own_lines("abca"), "; at least 1 repeated an earlier key, whose last value wins; complete"),
        ("key,value\na,1\nb\n", "; incomplete: 1 line skipped"),
        ('{"backup":{}}\n{"key":"a","value":1}\n{"end_of_backup":{}}\n', "; complete"),
        ('{"backup":{}}\n{"key":"a","value":1}\n', "if the input is meant to be a part, pass --allow-partial"),
    ],
)
async def test_an_import_ends_by_saying_whether_it_is_complete(cluster, tmp_path, monkeypatch, text, ending) -> None:
    monkeypatch.setattr(seen_keys, "IN_MEMORY_MAX", 2)
    (tmp_path / "data").write_text(text)
    assert (await run(cluster, tmp_path / "data", keep_going=True)).conclude().endswith(ending)


async def test_an_import_replaces_the_prefix_of_the_keys_that_have_it(cluster, tmp_path) -> None:
    file = tmp_path / "data.json"
    file.write_text('{"old/a": 1, "other": 2, "lock-tokens": 3}')
    report = await run(cluster, file, keep_going=True, strip_prefix="old/", add_prefix="new/")
    assert report.problems == ["line 1, record 2: the key 'other' does not start with --strip-prefix 'old/'"]
    kv = await cluster.connect()
    assert [item.key async for item in kv.scan(internal=True)] == ["lock-tokens", "new/a"]


@pytest.mark.patches
async def test_an_import_to_another_prefix_does_not_resume_the_earlier_one(cluster, tmp_path, monkeypatch) -> None:
    file, keys = tmp_path / "data.json", []
    file.write_text('{"a": 1, "b": 2}')

    async def put(self, store, line, *_) -> None:
        keys.append(line.key)
        if line.key == "1/b":
            raise AccessDenied("not there")

    monkeypatch.setattr(importer.Importer, "_put", put)
    for prefix in ("1/", "2/"):
        await run(cluster, file, add_prefix=prefix)
    assert keys == ["1/a", "1/b", "2/a", "2/b"]
