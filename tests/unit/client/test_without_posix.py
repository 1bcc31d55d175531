"""The client needs nothing that Windows lacks (docs/reference/limits.md)."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

WITHOUT_POSIX = """
import asyncio, os, select, signal, socket, ssl, sys, time
sys.modules.update(dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios", "uvloop")))
for module, names in {
    os: "fork register_at_fork getuid geteuid O_NONBLOCK O_CLOEXEC O_NOFOLLOW",
    select: "poll epoll POLLIN POLLOUT",
    signal: "SIGHUP SIGKILL pthread_sigmask",
    socket: "MSG_DONTWAIT",
    time: "clock_gettime CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_MONOTONIC_RAW",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.platform = "win32"
import kvclient.sync
with kvclient.sync.connect(sys.argv[1], timeout=30, connect_timeout=30) as kv:
    for number in range(20):
        kv.put("k", number, consistency="strong")
    print(kv.get("k").value)
"""


@pytest.mark.starts_process
def test_the_client_works_without_what_windows_lacks(served) -> None:
    command = [sys.executable, "-c", WITHOUT_POSIX, served.nodes[0].address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.stderr) == ("19\n", "")
