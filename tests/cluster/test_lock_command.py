"""Tests of `kvnode lock` with real processes: the process tree, signals and the inherited environment (R81)."""

from __future__ import annotations

import fcntl
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.real_clusters import PROGRAM

import kvclient.sync
from kvclient import runtime
from kvnode.tools.admin import watchdog

Start = Callable[..., subprocess.Popen[str]]

IGNORES_SIGTERM = """
import fcntl, os, signal, sys, time
ready, announce = os.pipe()
if os.fork():
    os.close(announce)
    os.read(ready, 1)
    time.sleep(float(sys.argv[2]))
    sys.exit(7)
os.setsid()
signal.signal(signal.SIGTERM, signal.SIG_IGN)
file = open(sys.argv[1], "w")
fcntl.flock(file, fcntl.LOCK_EX)
print("started", flush=True)
os.write(announce, b".")
time.sleep(60)
"""
"""A job with a child that leaves the session, ignores SIGTERM, and holds a file lock for as long as it lives."""

COUNTING = """
import signal
awaited = (signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)
signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
print("started", flush=True)
while (number := signal.sigwait(awaited)) != signal.SIGUSR1:
    print(number.name, flush=True)
"""


def lock_line(cluster: Any, name: str, *options: str) -> list[str]:
    """Return the command line. `PROGRAM` handles SIGINT even if the tests inherited it as ignored."""
    return [sys.executable, "-c", PROGRAM, "lock", name, "--data-dir", str(cluster.directory), *options, "--"]


@pytest.fixture
def start(shared_cluster: Any) -> Iterator[Start]:
    """Start `kvnode lock` in its own process group, and wait until its command prints "started"."""
    started: list[subprocess.Popen[str]] = []

    def run(name: str, *command: str, ttl: str = "10") -> subprocess.Popen[str]:
        line = [*lock_line(shared_cluster, name, "--ttl", ttl), *command]
        started.append(process := subprocess.Popen(line, stdout=subprocess.PIPE, text=True, process_group=0))
        assert process.stdout is not None
        assert process.stdout.readline() == "started\n"
        return process

    yield run
    for process in started:
        with suppress(ProcessLookupError):
            process.kill()
        process.communicate()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can track a process that is orphaned at once")
@pytest.mark.parametrize("event", ["terminated", "killed", "group killed", "stopped", "key deleted", "job exits"])
def test_no_process_of_the_job_outlives_the_lock(shared_cluster: Any, start: Start, tmp_path: Path, event: str) -> None:
    witness = tmp_path / "witness"
    holder = start(
        event, sys.executable, "-c", IGNORES_SIGTERM, str(witness), "0" if event == "job exits" else "60", ttl="3"
    )
    with kvclient.sync.connect(shared_cluster.addresses) as kv:
        if event == "group killed":
            os.killpg(holder.pid, signal.SIGKILL)
        elif event == "key deleted":
            kv.delete(event, consistency="strong")
            assert holder.wait(30) == 1
        elif event != "job exits":
            holder.send_signal({"terminated": signal.SIGTERM, "killed": signal.SIGKILL}.get(event, signal.SIGSTOP))
        with kv.lock(event, ttl=30, wait=30), witness.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # raises if the job's child is alive
    holder.send_signal(signal.SIGCONT)
    assert holder.wait(30) == {"terminated": 143, "stopped": 1, "key deleted": 1, "job exits": 7}.get(event, -9)


@pytest.mark.slow
def test_a_signal_reaches_the_command_once_whether_sent_to_the_wrapper_or_its_group(start: Start) -> None:
    holder = start("signals", sys.executable, "-c", COUNTING)
    assert holder.stdout is not None
    for send in (os.kill, os.killpg, os.kill):
        send(holder.pid, signal.SIGINT)
        assert holder.stdout.readline() == "SIGINT\n"
        # A signal would be merged with one that is still pending, so wait for a round trip through the wrapper.
        holder.send_signal(signal.SIGUSR2)
        assert holder.stdout.readline() == "SIGUSR2\n"
    holder.send_signal(signal.SIGUSR1)
    assert (holder.stdout.read(), holder.wait(30)) == ("", 0)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_command_inherits_what_it_would_without_the_wrapper(shared_cluster: Any, tmp_path: Path) -> None:
    job = tmp_path / "job"  # a script without a "#!" line
    job.write_text(
        "umask; grep -E 'Sig(Blk|Ign)' /proc/self/status; cut -d' ' -f5,6 /proc/self/stat; ls /proc/self/fd; cat <&5"
    )
    job.chmod(0o700)
    wrapper = shlex.join([sys.executable, "-m", "kvnode", *lock_line(shared_cluster, "inherits")[3:]])
    script = f"umask 002; trap '' HUP; env {job} 5<{job}; echo; echo =; {wrapper} {job} 5<{job}; echo"
    plain, wrapped = subprocess.check_output(["sh", "-c", script], text=True).split("=\n")
    assert plain.startswith("0002\n")
    assert wrapped == plain


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("locale", [{}, {"LC_CTYPE": "C"}])
@pytest.mark.slow
def test_the_command_keeps_the_c_locale_that_python_replaces(shared_cluster: Any, locale: dict[str, str]) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("LC_", "LANG"))} | locale
    line = [*lock_line(shared_cluster, "locale"), "sh", "-c", "echo ${LC_CTYPE-unset}"]
    assert subprocess.check_output(line, env=environment, text=True).strip() == locale.get("LC_CTYPE", "unset")


@pytest.mark.patches
def test_the_watchdog_counts_a_suspend_as_the_lease_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "clock_gettime", lambda clock: 1000.0 + clock)
    assert watchdog.now_s() == runtime.now_s() >= 1000


@pytest.mark.slow
def test_a_command_that_ends_before_a_renewal_finds_its_key_deleted_exits_with_1(shared_cluster: Any) -> None:
    delete = "import sys, kvclient.sync; kvclient.sync.connect(sys.argv[1], timeout=30).delete('deleted')"
    line = [*lock_line(shared_cluster, "deleted", "--ttl", "600"), sys.executable, "-c", delete]
    done = subprocess.run([*line, shared_cluster.addresses[0]], capture_output=True, text=True, check=False)
    assert (done.returncode, "the lock 'deleted' was lost while" in done.stderr) == (1, True), done.stderr


@pytest.mark.slow
def test_a_missing_command_exits_as_in_a_shell(shared_cluster: Any) -> None:
    done = subprocess.run([*lock_line(shared_cluster, "missing"), "./missing"], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (127, b"kvnode: cannot run ./missing: No such file or directory\n")


@pytest.mark.slow
def test_waiting_for_the_lock_of_an_enclosing_command_is_refused(shared_cluster: Any) -> None:
    line = lock_line(shared_cluster, "nested")
    done = subprocess.run([*line, *line, "true"], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "would deadlock" in done.stderr
