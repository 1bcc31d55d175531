"""Logging to a pipe whose reader stalls, or to a file that cannot be written."""

from __future__ import annotations

import errno
import json
import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TextIO

import pytest

from kvnode.util import log_writer, logs
from kvnode.util.log_writer import LogWriter


@pytest.fixture
def full_pipe() -> Iterator[tuple[TextIO, TextIO]]:
    """The ends of a pipe that is full of empty lines."""
    ends = os.pipe()
    os.set_blocking(ends[1], False)
    for size in (4096, 1):
        with suppress(BlockingIOError):
            while True:
                os.write(ends[1], b"\n" * size)
    os.set_blocking(ends[1], True)
    with open(ends[1], "w") as writing, open(ends[0]) as reading:
        yield reading, writing


def logger_for(stream: TextIO) -> logging.Logger:
    log, handler = logging.Logger("test"), LogWriter(stream)
    handler.setFormatter(logs._Json("n1", is_kept=True))
    log.addHandler(handler)
    return log


@pytest.mark.parametrize("is_blocking", [True, False])
def test_each_line_is_written_in_order_or_counted_once_the_reader_returns(
    full_pipe: tuple[TextIO, TextIO], monkeypatch: pytest.MonkeyPatch, is_blocking: bool
) -> None:
    """S12"""
    monkeypatch.setattr(log_writer, "QUEUE_BYTES_MAX", 2000)
    reading, writing = full_pipe
    os.set_blocking(writing.fileno(), is_blocking)
    log = logger_for(writing)
    for number in range(100):
        log.info("%d", number)
        log.info("", extra={"audit": {"event": "admitted"}})
    log.critical("the reason")

    numbers, dropped, audited = [], 0, 0
    for record in map(json.loads, filter(str.strip, reading)):
        if "event" in record:
            audited += record["lines"] if record["event"] == "dropped" else 1
        elif record["message"] == "the reason":
            break
        elif record["message"].startswith("dropped"):
            dropped += int(record["message"].split()[1])
        else:
            numbers.append(int(record["message"]))
    assert numbers == sorted(numbers)
    assert 0 < len(numbers) < 30
    assert (len(numbers) + dropped, audited) == (100, 100)


def test_lines_lost_to_a_full_disk_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_writer, "FLUSH_TIMEOUT_S", 60)
    path, write = tmp_path / "log", os.write

    def write_five_bytes(descriptor: int, data: bytes) -> int:
        if path.stat().st_size:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, data[:5])

    with path.open("w") as file:
        log = logger_for(file)
        for each in (write_five_bytes, write_five_bytes, write_five_bytes, write):
            monkeypatch.setattr(os, "write", each)
            log.info("a line")
            log.handlers[0].flush()
    torn, report, last = map(logs.parse_message, path.read_text().splitlines())
    assert (torn, report[:19], last) == ('{"tim', "dropped 3 log lines", "a line")


def server(program: str) -> list[str]:
    start = "from kvnode.util import log_writer, logs; from kvnode.server.process.fatal import die"
    configure = "logs.configure('n1', 'info', as_json=False, is_kept=True, is_server=True)"
    return [sys.executable, "-c", f"{start}; {configure}; {program}"]


@pytest.mark.starts_process
@pytest.mark.slow
@pytest.mark.parametrize("end", ["die('the reason')", "raise ValueError('the reason')"])
def test_a_failing_server_logs_its_reason_if_it_can_and_exits_anyway(
    full_pipe: tuple[TextIO, TextIO], end: str
) -> None:
    assert b"the reason" in subprocess.run(server(end), capture_output=True, check=False).stderr
    command = server(f"log_writer.FLUSH_TIMEOUT_S = 0.01; logs.announce('serves'); {end}")
    reading, writing = full_pipe
    for _ in ("stalled", "closed"):
        assert subprocess.run(command, stdout=writing, stderr=writing, timeout=60, check=False).returncode == 1
        reading.close()


@pytest.mark.slow
@pytest.mark.starts_process
def test_the_thread_does_not_receive_a_signal_that_a_starting_node_defers() -> None:
    block = "import os, signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])"
    subprocess.run(server(f"{block}; os.kill(os.getpid(), signal.SIGHUP)"), check=True)


@pytest.mark.slow
@pytest.mark.starts_process
def test_grpc_does_not_write_past_the_queue_at_the_level_debug(monkeypatch) -> None:
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)
    program = """
from kvnode.util import logs
logs.configure("gateway", "debug", as_json=True, is_kept=True, is_server=True)
import grpc
from concurrent.futures import ThreadPoolExecutor
server = grpc.server(ThreadPoolExecutor(1))
server.add_insecure_port("127.0.0.1:0")
server.start()
server.stop(0).wait()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert [line for line in done.stderr.splitlines() if not line.startswith('{"time"')] == []
