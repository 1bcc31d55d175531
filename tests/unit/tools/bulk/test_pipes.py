"""The event loop keeps running while the other end of a pipe pauses.

Each test ends the pause from the loop on which the command runs. If that loop is blocked, a watchdog fails the test.
"""

from __future__ import annotations

import asyncio
import io
import os
import pty
import select
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from kvclient.net.addressing.addresses import parse_seeds
from kvnode.server import messages as m
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk import exporter, pipes
from kvnode.tools.bulk.backup import archive, backup
from kvnode.tools.bulk.importing import importer, streams
from kvnode.tools.bulk.importing.report import USAGE

WATCHDOG_S = 20


@contextmanager
def pipe(other_end):
    """Yield the unbuffered ends of a pipe. The watchdog closes `other_end`: 0 for the reader, 1 for the writer."""
    reader, writer = os.pipe()
    with open(reader, "rb", 0) as reading, open(writer, "wb", 0) as writing:
        has_fired = threading.Event()
        watchdog = threading.Timer(WATCHDOG_S, lambda: (has_fired.set(), (reading, writing)[other_end].close()))
        watchdog.start()
        try:
            yield reading, writing
        finally:
            watchdog.cancel()
            assert not has_fired.is_set(), "the command was stuck while the pipe paused"


def chunk(prefix):
    """Return 64 lines that fill one chunk of the input."""
    size = streams.CHUNK_BYTES // 64
    return "".join(f'{{"key": "{prefix}{n}", "value": 1}}'.ljust(size - 1) + "\n" for n in range(64)).encode()


def start_import(cluster, reading, **prefixes):
    job = importer.ImportJob("-", "default", True, 60.0, "strong", 8, False, None, again=False, **prefixes)
    target = Target(parse_seeds([node.address for node in cluster.nodes]).addresses, ())
    return asyncio.create_task(importer._import(job, target, io.BufferedReader(reading)))


async def until(condition, task):
    while not condition() and not task.done():
        await asyncio.sleep(0.005)


def keys_sent(cluster):
    return len({message.name for message in cluster.requests(m.Mutate)})


async def test_a_piped_copy_stops_at_a_key_that_may_be_its_own(cluster):
    with pipe(1) as (reading, writing):
        writing.write(b'{"a": 1, "copy/a": 1}')
        writing.close()
        report = await start_import(cluster, reading, add_prefix="copy/")
    assert report.written == 1
    assert report.problems[0].endswith("export to a file first")


async def test_an_import_finishes_its_writes_while_the_input_pauses(cluster):
    with pipe(1) as (reading, writing):
        task = start_import(cluster, reading)
        writing.write(chunk("a")[:100])  # the format cannot be detected yet
        await until(lambda: not select.select([reading], [], [], 0)[0], task)
        await asyncio.to_thread(writing.write, chunk("a")[100:])
        await until(lambda: keys_sent(cluster) == 64, task)
        await asyncio.to_thread(writing.write, chunk("b") + b'{"key": "last", "value": 1}')
        writing.close()
        report = await task
    assert (report.written, report.is_complete, keys_sent(cluster)) == (129, True, 129)


async def test_an_invalid_line_ends_an_import_while_the_input_pauses(cluster):
    with pipe(1) as (reading, writing):
        task = start_import(cluster, reading)
        await asyncio.to_thread(writing.write, chunk("a").replace(b'"a63"', b"12345"))
        report = await task
    assert (report.written, report.bad, report.exit_code) == (63, 1, USAGE)


async def test_a_truncated_pipe_makes_an_import_incomplete(cluster):
    with pipe(1) as (reading, writing):
        writing.write(b'[{"key": "a", "value": 1},\n{"key": "c", "val')
        writing.close()
        report = await start_import(cluster, reading)
    assert (report.written, report.is_cut_off, report.is_complete) == (1, True, False)


@pytest.mark.parametrize("lines", [0, 64])
async def test_a_cancelled_import_leaves_no_thread_waiting_for_the_input(cluster, lines):
    with pipe(1) as (reading, writing):
        task = start_import(cluster, reading)
        await asyncio.to_thread(writing.write, chunk("a") if lines else b"{")
        await until(lambda: keys_sent(cluster) == lines and not select.select([reading], [], [], 0)[0], task)
        task.cancel()
        await asyncio.wait([task])
        await asyncio.get_running_loop().shutdown_default_executor()
    assert task.cancelled()


def test_one_end_of_file_character_ends_the_input_of_a_terminal():
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", 0) as typing, open(terminal, "rb") as file:
        typing.write(b"first\n\x04second\n\x04")
        reader = pipes.PipeReader(terminal)
        assert (pipes.can_pause(file), reader.read(100), reader.read(100)) == (True, b"first\n", b"")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["export", "backup"])
async def test_the_event_loop_runs_while_the_output_is_full(kv, command):
    await kv.put("k", 1, w=3)
    with pipe(0) as (reading, writing):
        os.set_blocking(writing.fileno(), False)
        filler = 0
        with suppress(BlockingIOError):
            while True:
                filler += os.write(writing.fileno(), b"x" * 512)
        os.set_blocking(writing.fileno(), True)
        path = Path(f"/dev/fd/{writing.fileno()}")
        job = exporter.ExportJob("default", "", path, "test")
        work = exporter.export(kv, job) if command == "export" else backup.take(kv, path, 1.0, require_snapshot=False)
        task = asyncio.create_task(work)
        for _ in range(50):  # enough for the command to reach its last write
            await kv.get("k")
            await asyncio.sleep(0.005)
        assert not task.done()
        draining = asyncio.create_task(asyncio.to_thread(reading.readall))
        await task
        writing.close()
        written = (await draining)[filler:]
    if command == "export":
        assert written == b'{"key":"k","value":1}\n'
    else:
        assert archive.check(io.BytesIO(written), "pipe").keys == 1


async def test_lines_stay_in_order_if_a_write_is_cancelled():
    written, resumed = [], threading.Event()
    writer = pipes.LineWriter(lambda lines: ("a" in lines and resumed.wait(), written.extend(lines)), is_threaded=True)
    await writer.add("a")
    first = asyncio.create_task(writer.flush())
    await asyncio.sleep(0)
    first.cancel()
    await writer.add("b")
    second = asyncio.create_task(writer.flush())
    await asyncio.sleep(0.02)
    resumed.set()
    await second
    assert written == ["a", "b"]


@pytest.mark.parametrize(("text", "options", "code"), [(b"", {}, 2), (b"", {"allow_partial": True}, 0), (b"[]", {}, 0)])
async def test_an_empty_pipe_is_taken_for_a_failed_export(cluster, text, options, code):
    with pipe(1) as (reading, writing):
        writing.write(text)
        writing.close()
        assert (await start_import(cluster, reading, **options)).exit_code == code
