"""The client and the simulator need nothing that Windows lacks (docs/reference/limits.md)."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

WITHOUT_POSIX = """
import asyncio, os, select, signal, socket, ssl, sys, sysconfig, time
sysconfig.get_config_vars()  # it loads a module whose name depends on the platform
asyncio.new_event_loop().close()  # so does the first loop
sys.modules.update(dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios", "uvloop")))
for module, names in {
    os: "fork register_at_fork getuid geteuid O_NONBLOCK O_CLOEXEC O_NOFOLLOW O_DIRECTORY",
    select: "poll epoll POLLIN POLLOUT",
    signal: "SIGHUP SIGKILL pthread_sigmask",
    socket: "MSG_DONTWAIT",
    time: "clock_gettime CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_MONOTONIC_RAW",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.platform = "win32"
"""
CLIENT = """
import kvclient.sync
with kvclient.sync.connect(sys.argv[1], timeout=30, connect_timeout=30) as kv:
    for number in range(20):
        kv.put("k", number, consistency="strong")
    print(kv.get("k").value)
"""
SUITE = """
import kvclient, kvnode, pytest

def test_simulated(simulated):
    async def scenario(sim):
        history = kvnode.History()
        async with history.record(kvclient.connect(sim.address, lazy=True)) as kv:
            await kv.put("k", 1, consistency="strong")
            sim.faults.kill("n1")
            assert (await kv.get("k", consistency="strong")).value == 1
        history.check().assert_passed()

    simulated(scenario, seeds=1)

def test_the_rest_names_the_platforms():
    from kvnode.tools.cli import main

    for start in (kvnode.LocalCluster().start, kvnode.History().__enter__, main):
        with pytest.raises((Exception, SystemExit), match="needs? Linux, macOS or WSL"):
            start()

def test_real(kv_cluster):
    pass
"""


@pytest.mark.starts_process
def test_the_client_works_without_what_windows_lacks(served) -> None:
    command = [sys.executable, "-c", WITHOUT_POSIX + CLIENT, served.nodes[0].address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.stderr) == ("19\n", "")


@pytest.mark.starts_process
def test_a_suite_with_the_plugin_runs_without_what_windows_lacks(tmp_path) -> None:
    (tmp_path / "conftest.py").write_text(f'{WITHOUT_POSIX}\nimport kvnode\npytest_plugins = ["kvclient.testing"]')
    (tmp_path / "test_program.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-q", "--assert=plain"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert "2 passed, 1 error" in done.stdout, done.stdout + done.stderr
    assert "\nreal nodes need Linux, macOS or WSL; on Windows, use the fixture `simulated`\n" in done.stdout
