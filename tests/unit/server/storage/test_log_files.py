"""A synced write of the log is complete and durable on every kind of platform and file system (R45)."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvnode.server.storage.log import files as log_files
from kvnode.server.storage.log.files import LogFile
from kvnode.util import files

FULL_SYNC = 51


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LogFile]:
    """A file that has a second descriptor for synced writes, whatever the file system supports."""
    monkeypatch.setattr(log_files, "_open_direct", lambda path: os.open(path, os.O_WRONLY))
    opened = LogFile(tmp_path / "file")
    yield opened
    opened.close()


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    calls: list[int] = []
    monkeypatch.setattr(files, "sync_data", calls.append)
    return calls


def failing(code: int) -> Any:
    def fail(*arguments: Any) -> None:
        raise OSError(code, os.strerror(code))

    return fail


@pytest.mark.parametrize(("size", "flushes"), [(4096, 0), (2 << 20, 1)])
def test_only_a_large_record_needs_a_separate_sync(
    file: LogFile, syncs: list[int], tmp_path: Path, size: int, flushes: int
) -> None:
    file.write_synced(b"old", b"o" * 4000, 0, 4096)
    file.write_synced(b"head", b"p" * (size - 100), 0, size)
    assert ((tmp_path / "file").read_bytes(), len(syncs)) == (b"head" + b"p" * (size - 100) + bytes(96), flushes)


def test_a_rejected_direct_write_is_repeated_through_the_page_cache(
    file: LogFile, syncs: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pwrite", failing(errno.EINVAL))
    file.write_synced(b"head", b"payload", 0, 4096)
    assert ((tmp_path / "file").read_bytes(), len(syncs)) == (b"headpayload".ljust(4096, b"\0"), 1)


def test_a_failed_direct_write_is_not_repeated(file: LogFile, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwrite", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output error"):
        file.write_synced(b"head", b"payload", 0, 4096)


def test_short_writes_are_completed(
    file: LogFile, syncs: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, at: pwrite(descriptor, data[:1000], at))
    monkeypatch.setattr(os, "pwritev", lambda descriptor, parts, at: pwrite(descriptor, parts[0], at))
    file.write_synced(b"head", b"p" * 4000, 0, 4096)
    assert ((tmp_path / "file").read_bytes(), len(syncs)) == (b"head" + b"p" * 4000 + bytes(92), 1)


@pytest.mark.parametrize(("code", "expected"), [(0, ["full"] * 2), (errno.ENOTSUP, ["full", "fsync"] * 2)])
def test_macos_flushes_the_drive_where_the_file_system_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, expected: list[str]
) -> None:
    calls: list[str] = []

    def control(descriptor: int, command: int) -> None:
        assert command == FULL_SYNC
        calls.append("full")
        if code:
            failing(code)()

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL_SYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append("fsync"))
    files.sync_data(-1)
    files.sync_folder(tmp_path)
    assert calls == expected
    code = errno.EIO
    with pytest.raises(OSError, match="Input/output error"):
        files.sync_folder(tmp_path)
