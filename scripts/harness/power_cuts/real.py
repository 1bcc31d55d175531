"""Power cuts under the real storage engine, on a real file system in an image file (R45, R93, R118, R198).

A writer process puts and removes rows, and reports each acknowledged write. The drive under its file system loses power
at a random flush: during the start, a commit, a checkpoint, a compaction or a clean stop. The file system is then
mounted again. The engine must start, with the state after its last acknowledged write or a later one.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import random
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from kvnode.core.model.record import KeyState
from scripts.harness import stored_rows
from scripts.harness.fuse_drive import Drive
from scripts.harness.power_cuts.run import Violation

FILE_SYSTEMS = {"ext4": ("-E", "nodiscard"), "xfs": ("-K",), "btrfs": ("-K",)}
"""The options with which each `mkfs` leaves out discards, which the drive does not support."""
_DRIVE_BYTES = 320 << 20
_KEYS = 200
_GROUP = 8
_WRITES_PER_START = 400
_WAIT_S = 120
_PROCESSES = multiprocessing.get_context("fork")


class Unavailable(Exception):
    """This machine cannot mount the file system."""


def _state(write: int) -> KeyState | None:
    """Return what write number `write` stores under key `write % _KEYS`. None removes the row."""
    size = random.Random(write).choice((0, 30, 30, 700, 700, 9000, 9000, stored_rows.BLOB_BYTES))
    return stored_rows.state_of(write, size) if size else None


async def _check(root: Path, acknowledged: int, name: str) -> int:
    """Return the number of writes after which the rows are as they are, or raise Violation."""
    directory, engine = stored_rows.start(root, engine=name)
    writes = int(engine.load_meta("writes") or 0)
    rows = dict(engine.scan(b"", b"\xff"))
    engine.checkpoint((stored := asyncio.Event()).set)  # A listing includes the removals that a resumed log holds.
    await stored.wait()
    indexed = engine.keys_by_name(b"", b"\xff", False, _KEYS)
    await stored_rows.stop(directory, engine)
    if indexed != list(rows):
        raise Violation("the name index differs from the rows")
    if writes < acknowledged:
        raise Violation(f"only {writes} of {acknowledged} acknowledged writes are present")
    latest = {stored_rows.key_of(write % _KEYS): _state(write) for write in range(max(0, writes - _KEYS), writes)}
    if rows != {key: state for key, state in latest.items() if state}:
        raise Violation(f"the rows are not the state after write {writes}")
    return writes


async def _write(root: Path, acknowledged: Any, sync: bool, name: str) -> None:
    """Start, write and stop, again and again, until the process is killed."""
    while True:
        directory, engine = stored_rows.start(root, engine=name)
        first = int(engine.load_meta("writes") or 0)
        for group in range(first, first + _WRITES_PER_START, _GROUP):
            for write in range(group, group + _GROUP):
                state, key = _state(write), stored_rows.key_of(write % _KEYS)
                (partial(engine.put, key, state) if state else partial(engine.remove, key))(sync=False, callback=None)
            done = asyncio.Event()
            engine.put_meta("writes", b"%d" % (group + _GROUP), sync=sync, callback=done.set)
            await done.wait()
            acknowledged.value = group + _GROUP
        await stored_rows.stop(directory, engine)


def _writer(root: Path, acknowledged: Any, sync: bool, name: str) -> None:
    os.dup2(os.open(root.with_name("writer.log"), os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 2)
    asyncio.run(_write(root, acknowledged, sync, name))


def _checker(root: Path, acknowledged: Any, failures: Any, name: str) -> None:
    try:
        acknowledged.value = asyncio.run(_check(root, acknowledged.value, name))
    except Exception as error:
        failures.put(f"{type(error).__name__}: {error}")


@contextmanager
def _file_system(image: Path, root: Path, failure: type[Exception]) -> Iterator[None]:
    done = subprocess.run(["mount", "-o", "loop", image, root], check=False, capture_output=True, text=True)
    if done.returncode:
        raise failure(done.stderr.strip())
    try:
        yield
    finally:
        subprocess.run(["umount", root], check=True)


def _write_until_cut(drive: Drive, root: Path, acknowledged: Any, flushes: int, sync: bool, name: str) -> None:
    writer = _PROCESSES.Process(target=_writer, args=(root, acknowledged, sync, name))
    drive.cut_power_at_flush(flushes)
    writer.start()
    for _ in range(_WAIT_S * 50):
        writer.join(0.02)  # The writer outlives the cut, and must acknowledge nothing that the drive has refused.
        if drive.is_off or not writer.is_alive():
            writer.join(0.05)
            break
    writer.kill()
    writer.join()
    if not drive.is_off:
        raise Violation(f"the writer stopped before the cut: {root.with_name('writer.log').read_text()[-500:]}")


def run(kind: str, cuts: int, engine: str, *, sync: bool = True) -> Counter[str]:
    """Cut the power `cuts` times under a file system of type `kind`, and return counts of what happened.

    Without `sync`, writes are acknowledged from the page cache, which the check must notice. Raises Violation and
    Unavailable. The engine runs only in child processes, because its threads would not survive a fork.
    """
    drive, rng = Drive(bytearray(_DRIVE_BYTES)), random.Random()
    acknowledged, failures = _PROCESSES.Value("q", 0, lock=False), _PROCESSES.SimpleQueue()
    with TemporaryDirectory(prefix="kvnode-power-cuts-") as folder, ExitStack() as stack:
        image, root = Path(folder, "image"), Path(folder, "mount")
        root.mkdir()
        try:
            stack.enter_context(drive.mounted(image))
            subprocess.run([f"mkfs.{kind}", "-q", *FILE_SYSTEMS[kind], image], check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise Unavailable(error) from error
        for cut in range(cuts + 1):
            with _file_system(image, root, Violation if cut else Unavailable):
                if cut == cuts or rng.random() < 0.7:  # Otherwise the next cut may interrupt the recovery.
                    checker = _PROCESSES.Process(target=_checker, args=(root, acknowledged, failures, engine))
                    checker.start()
                    checker.join()
                    if checker.exitcode or not failures.empty():
                        raise Violation(f"after cut {cut}: {checker.exitcode or failures.get()}")
                if cut < cuts:
                    _write_until_cut(drive, root, acknowledged, rng.randint(1, 200), sync, engine)
            drive.restore_power()
    return Counter({"power cuts": cuts, "writes": acknowledged.value})
