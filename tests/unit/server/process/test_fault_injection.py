"""Fault injection: validation of the fault file, and its effect on the storage engine and the clock."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvclient.errors import ConfigError
from kvclient.wire.values import Ballot
from kvnode.config import Limits
from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.server.process import fault_injection, process
from kvnode.server.process.fault_injection import HEALTHY, FaultInjector, Faults
from kvnode.server.runtime import RealClock
from kvnode.server.storage.disk import DiskEngine

KEY = b"\0\1default\0k"
IMAGE = EMPTY_KEY_STATE._replace(promised=Ballot(bytes(27) + b"\1"))


class Bench:
    """A fault injector and its storage engine in a temporary directory."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = folder / "n1.json"
        self.clock = RealClock(7)
        self.failures: list[BaseException] = []
        self._failed = asyncio.Event()
        monkeypatch.setattr(fault_injection, "POLL_S", 0.0)
        loop = asyncio.get_running_loop()
        self.injector = FaultInjector(self.path, self.clock, loop)
        self.engine = self.injector.open_engine(folder / "rows", Limits(), self._on_failure, loop)

    def _on_failure(self, error: BaseException) -> None:
        self.failures.append(error)
        self._failed.set()

    async def become(self, **stats: Any) -> None:
        draft = self.path.with_suffix(".new")
        draft.write_text(json.dumps(stats))
        draft.replace(self.path)
        async with asyncio.timeout(10):
            while self.engine.faults != Faults(**stats):
                await asyncio.sleep(0)

    async def put(self) -> None:
        done = asyncio.Event()
        self.engine.put(KEY, IMAGE, sync=True, callback=done.set)
        waiting = {asyncio.ensure_future(done.wait()), asyncio.ensure_future(self._failed.wait())}
        _, pending = await asyncio.wait(waiting, timeout=10, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()


@pytest.fixture
async def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bench]:
    (tmp_path / "rows").mkdir()
    made = Bench(tmp_path, monkeypatch)
    yield made
    await made.engine.close()


async def test_clock_offset_follows_the_fault_file(bench: Bench) -> None:
    await bench.become(clock_offset_ms=-300_000)
    assert bench.clock.offset_ms == 7 - 300_000
    await bench.become()
    assert bench.clock.offset_ms == 7


@pytest.mark.parametrize(("failure", "stays"), [("lost", False), ("kept", True)])
async def test_sync_failure_is_permanent(bench: Bench, failure: str, stays: bool) -> None:
    """R45: the engine reports the failure and acknowledges nothing more. The row may or may not be on disk."""
    await bench.become(sync_failure=failure)
    await bench.put()
    assert "injected fault" in str(bench.failures)
    await bench.engine.close()
    reopened = DiskEngine.open(bench.engine.path, Limits(), pytest.fail, asyncio.get_running_loop())
    assert (reopened.load(KEY) is not None) is stays
    await reopened.close()


async def test_full_disk_rejects_writes_until_the_fault_is_cleared(bench: Bench) -> None:
    await bench.become(is_full=True)
    await bench.put()
    assert not bench.engine.writable
    await bench.become()
    assert bench.engine.writable


async def test_slow_sync_is_still_acknowledged(bench: Bench) -> None:
    await bench.become(sync_delay_s=0.001)
    await bench.put()
    assert bench.engine.load(KEY) == IMAGE


def test_missing_file_means_no_faults(tmp_path: Path) -> None:
    assert fault_injection.load(tmp_path / "n1.json") == HEALTHY


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "is not JSON: Expecting value"),
        ("\xff", "is not JSON"),
        ("[]", "contains []; expected a JSON object of faults"),
        ('{"clock": 1}', 'unknown fault "clock"; valid faults: clock_offset_ms, sync_delay_s, sync_failure, is_full'),
        ('{"sync_failure": "perhaps"}', 'sync_failure = "perhaps"; expected "" or "lost" or "kept"'),
        ('{"sync_failure": []}', "sync_failure = []"),
        ('{"clock_offset_ms": "5"}', 'clock_offset_ms = "5"; expected an integer number of milliseconds'),
        ('{"clock_offset_ms": 0.5}', "clock_offset_ms = 0.5"),
        ('{"clock_offset_ms": true}', "clock_offset_ms = true"),
        ('{"sync_delay_s": "long"}', 'sync_delay_s = "long"; expected a number of seconds from 0 to 60'),
        ('{"sync_delay_s": -1}', "sync_delay_s = -1"),
        ('{"sync_delay_s": NaN}', "sync_delay_s = NaN"),
        ('{"sync_delay_s": null}', "sync_delay_s = null"),
        ('{"is_full": 1}', "is_full = 1; expected true or false"),
    ],
)
def test_invalid_file_is_rejected_with_a_one_line_message(tmp_path: Path, text: str, expected: str) -> None:
    path = tmp_path / "n1.json"
    path.write_bytes(text.encode("latin-1"))
    with pytest.raises(ConfigError, match=re.escape(expected)) as refusal:
        fault_injection.load(path)
    assert str(refusal.value).startswith(str(path))
    assert "\n" not in str(refusal.value)


def test_unreadable_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        fault_injection.load(tmp_path)


def test_integer_is_accepted_as_seconds(tmp_path: Path) -> None:
    path = tmp_path / "n1.json"
    path.write_text('{"sync_delay_s": 1}')
    assert fault_injection.load(path) == Faults(sync_delay_s=1)


def test_node_warns_when_fault_injection_is_enabled(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A variable left over from a test must not go unnoticed in production."""
    monkeypatch.setenv(process.FAULTS_VARIABLE, "/faults")
    monkeypatch.delenv(process.CLOCK_OFFSET_VARIABLE, raising=False)
    process._warn_of_faults()
    assert [record.getMessage().split(":")[0] for record in caplog.records] == ["KVNODE_FAULTS=/faults"]
