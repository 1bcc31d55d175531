"""`kvnode top` names real processes, whichever client they use (R264). tests/simulation/test_top.py has the figures."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import sys
import termios
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from support.real_clusters import PROGRAM, RealCluster

import kvclient.sync

pytestmark = pytest.mark.slow

WORKERS = """
import asyncio, json, os, sys
import kvclient, kvclient.sync

del sys.argv[0]  # the first argument now looks like the program's name
addresses = sys.argv[1:]
blocking = kvclient.sync.connect(addresses, timeout=60)
lazy = kvclient.sync.connect(addresses, timeout=60, lazy=True)

async def put_with_asyncio(key):
    async with kvclient.connect(addresses, timeout=60) as kv:
        await kv.put(key, "secret-value")

def work(put, name):
    for number in range(9):
        put(f"{name}/{number}")
    print(json.dumps([name, os.getpid()]), flush=True)

work(lambda key: (blocking.put(key, 1), lazy.put(key, 1)), "parent")
for name, put in {
    "blocking": lambda key: blocking.put(key, 1),
    "lazy": lambda key: lazy.put(key, 1),
    "asyncio": lambda key: asyncio.run(put_with_asyncio(key)),
}.items():
    if not os.fork():
        work(put, name)
        os._exit(0)
    os.wait()
"""


def test_each_forked_worker_is_one_row_with_its_programs_name(shared_cluster: RealCluster, tmp_path: Path) -> None:
    (tmp_path / "workers.py").write_text(WORKERS)
    command = [sys.executable, "-W", "ignore", tmp_path / "workers.py", "secret-argument", *shared_cluster.addresses]
    printed = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    pids = dict(map(json.loads, printed.splitlines()))
    assert len(set(pids.values())) == 4

    done = shared_cluster.kvnode("top", "--since", "10m", "--json", "--limit", "100")
    rows = [row for row in json.loads(done.stdout)["clients"] if row["program"] == "workers.py"]
    assert sorted((row["key"].partition("/")[0], row["pid"]) for row in rows) == sorted(pids.items())
    assert "secret" not in done.stdout

    minute = (datetime.now().astimezone() - timedelta(minutes=10)).strftime("%H:%M")
    text = shared_cluster.kvnode("top", "--since", minute, "--until", "0s", "--limit", "100").stdout
    assert f"127.0.0.1 workers.py[{pids['lazy']}]" in text
    assert "Missing: calls before" in text
    assert "widened to whole minutes" in text
    assert "widened" not in shared_cluster.kvnode("top", "--since", minute).stdout


def test_hot_names_a_prefix_of_the_last_minutes(shared_cluster: RealCluster) -> None:
    with kvclient.sync.connect(shared_cluster.addresses, timeout=60) as kv:
        kv.store("tenants").get_many([f"\x1bacme/{number}" for number in range(5000)])
    text = shared_cluster.kvnode("hot", "--since", "1m", "--limit", "20").stdout
    assert re.search(r"tenants +\S+acme/\* +\d+% ", text), text
    assert "\x1b" not in text


def test_it_refreshes_on_a_terminal_until_ctrl_c(shared_cluster: RealCluster) -> None:
    controller, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    command = [sys.executable, "-c", PROGRAM, "top", "--data-dir", str(shared_cluster.directory)]
    with (
        kvclient.sync.connect(shared_cluster.addresses, timeout=60) as kv,
        subprocess.Popen(command, stdout=terminal) as process,
    ):
        os.close(terminal)
        try:
            shown = b""
            while shown.count(b"\033[2J") < 2 or b"refreshed" not in shown:
                kv.put("refreshed", "x" * 100_000)
                shown += os.read(controller, 1 << 16)
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
        finally:
            process.kill()
            os.close(controller)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--since", "yesterday"), "neither a time"),
        (("--since", "2m", "--until", "5m"), "must be before --until"),
        (("--until", "2h"), "only the last hour"),
        (("--since", "2999-01-01T00:00Z"), "in the future"),
    ],
)
@pytest.mark.parametrize("name", ["top", "hot"])
def test_a_wrong_period_is_refused(
    command: Any, tmp_path: Path, name: str, options: tuple[str, ...], words: str
) -> None:
    done = command(name, *options, "--data-dir", str(tmp_path))
    assert done.returncode == 2
    assert words in done.stderr
