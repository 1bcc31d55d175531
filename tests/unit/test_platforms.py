"""Behaviour on macOS and Windows, checked by substituting `sys.platform` and the system calls."""

from __future__ import annotations

import re
import resource
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement

from kvclient import runtime
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.server.storage.errors import StorageError
from kvnode.util import system


def test_the_lease_clock_runs_while_a_mac_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """R81."""
    clocks = {time.CLOCK_MONOTONIC_RAW: 100.0}
    fake = SimpleNamespace(CLOCK_MONOTONIC_RAW=time.CLOCK_MONOTONIC_RAW, clock_gettime=clocks.get)
    monkeypatch.setattr(runtime, "time", fake)
    monkeypatch.setattr(runtime, "monotonic_s", lambda: 100.0)
    monkeypatch.setattr(sys, "platform", "darwin")
    clocks[time.CLOCK_MONOTONIC_RAW] += 60
    assert (runtime.now_s(), runtime.slept_s()) == (160.0, 60.0)


@pytest.mark.parametrize(("platform", "expected"), [("darwin", 5000), ("freebsd14", 5000 * 1024)])
def test_the_peak_resident_size_is_converted_to_bytes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, platform: str, expected: int
) -> None:
    monkeypatch.setattr(system, "_STATM", tmp_path / "missing")
    monkeypatch.setattr(resource, "getrusage", lambda who: SimpleNamespace(ru_maxrss=5000))
    monkeypatch.setattr(sys, "platform", platform)
    assert system.resident_bytes() == expected


@pytest.fixture
def mac(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Install a `sysctl` that reports the variable BOOT as the boot session, and return a data directory."""
    (tmp_path / "sysctl").write_text('#!/bin/sh\n[ "$*" = "-n kern.bootsessionuuid" ] && echo "${BOOT:?}"\n')
    (tmp_path / "sysctl").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("BOOT", "FIRST")
    monkeypatch.setattr(sys, "platform", "darwin")
    return tmp_path / "n1"


def crash(path: Path, boot_id: str | None = None) -> str:
    """Open a directory with unsynced data, leave it marked as running, and return the boot id that it recorded."""
    directory = DataDirectory.open(
        path, cluster="c", node="n1", random_bits=lambda bits: 7, volatile=True, boot_id=boot_id
    )
    directory.close()
    return directory.identity.boot_id


def test_a_reboot_of_a_mac_is_detected(mac: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert crash(mac) == crash(mac) == "FIRST"
    monkeypatch.setenv("BOOT", "SECOND")
    with pytest.raises(StorageError, match="accept-data-loss"):
        crash(mac)


def test_a_directory_that_recorded_no_boot_id_still_opens(mac: Path) -> None:
    """Release 0.2 recorded none on macOS."""
    crash(mac, boot_id="")
    assert crash(mac) == "FIRST"


@pytest.mark.usefixtures("mac")
def test_a_failing_sysctl_gives_no_boot_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("BOOT")
    assert system.boot_id() == ""


def test_the_fast_extra_does_not_need_uvloop_on_windows() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "client/pyproject.toml").read_text())["project"]
    (marker,) = (Requirement(line).marker for line in project["optional-dependencies"]["fast"])
    assert marker is not None
    assert [marker.evaluate({"sys_platform": name}) for name in ("linux", "darwin", "win32")] == [True, True, False]


@pytest.mark.parametrize("file", ["pyproject.toml", "requirements.lock"])
def test_kvnode_does_not_need_uvloop_on_windows(file: str) -> None:
    (line,) = re.findall(r'uvloop[>=]=[^"\\]*', (Path(__file__).parents[2] / file).read_text())
    marker = Requirement(line).marker
    assert marker is not None
    assert [marker.evaluate({"sys_platform": name}) for name in ("linux", "darwin", "win32")] == [True, True, False]


@pytest.mark.slow
def test_git_for_windows_keeps_the_line_endings_of_scripts(tmp_path: Path) -> None:
    (tmp_path / ".gitattributes").write_bytes((Path(__file__).parents[2] / ".gitattributes").read_bytes())
    (tmp_path / "demo").write_bytes(script := b"#!/usr/bin/env bash\n")
    for step in (["init", "-q"], ["add", "."], ["checkout-index", "--prefix=clone/", "demo"]):
        subprocess.run(["git", "-c", "core.autocrlf=true", *step], cwd=tmp_path, check=True, capture_output=True)
    assert (tmp_path / "clone/demo").read_bytes() == script
