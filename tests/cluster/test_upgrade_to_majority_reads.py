"""A cluster of release 0.13 gets `r = "majority"` with its last upgraded node, unless it has chosen a number (R257)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from support.real_clusters import kvnode

import kvclient.sync
from kvnode import config
from kvnode.local import plan

pytestmark = pytest.mark.slow

BEFORE = "0.13.0"
NAMES = ("n1", "n2", "n3")
APPLY = ("apply", "--config", "applied.toml", "--yes")
OLD_GET = "import sys, kvclient.sync\nwith kvclient.sync.connect(sys.argv[1]) as kv: assert kv.get('k', r=3).value == 1"


@pytest.fixture
def released(install_release):
    return os.environ | {"PYTHONPATH": str(install_release(BEFORE))}


def succeed(folder, *arguments, env=None):
    command = [sys.executable, "-m", "kvnode", *arguments]
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def r_at(node):
    with kvclient.sync.connect(node, timeout=60) as kv:
        return {name: "majority" if each.get("r_is_majority") else each["r"] for name, each in kv.stores().items()}


def wait_for_r(address, expected):
    """Wait until the stores have the `expected` R, whichever node a client starts from."""
    end_s = time.monotonic() + 60
    for node in address.split(","):
        while (found := r_at(node)) != expected:
            assert time.monotonic() < end_s, found
            time.sleep(0.1)


@pytest.mark.remedy("can return stale values")
def test_each_store_switches_or_keeps_its_number_through_an_upgrade_and_a_rollback(tmp_path, released):
    nodes = zip(NAMES, plan.free_ports(3), strict=True)
    text = '[cluster]\nname = "c"\n' + "".join(
        f'[[nodes]]\nid = "{n}"\nhost = "127.0.0.1"\nport = {p}\n' for n, p in nodes
    )
    text += "[stores.stated]\nr = 1\n[stores.raised]\n"
    (tmp_path / "cluster.toml").write_text(text)
    (tmp_path / "applied.toml").write_text(text + "r = 2\n[stores.undeclared]\n")
    address = ",".join(node.address for node in config.load(tmp_path / "cluster.toml").nodes)
    processes = {}

    def restart(names, env):
        for name in names:
            if name in processes:
                processes[name].terminate()
                assert processes[name].wait() == 0
            processes[name] = subprocess.Popen([sys.executable, "-m", "kvnode", "node", name], env=env, cwd=tmp_path)
            running.callback(running.enter_context(processes[name]).kill)
        return succeed(tmp_path, "status", "--wait", "100")

    with ExitStack() as running:
        restart(NAMES, released)
        assert "keep r = 1 until every node is upgraded" in succeed(tmp_path, *APPLY)
        restart(NAMES, released)  # the nodes now know of the change, so a later difference of their file is an edit
        numbers = {"default": 1, "stated": 1, "raised": 2, "undeclared": 1}
        assert "to prevent that, upgrade every node, and" in restart(NAMES[:2], None)
        wait_for_r(address, numbers)

        restart(NAMES[2:], None)
        wait_for_r(address, numbers | {"default": "majority"})
        printed = succeed(tmp_path, "status", "--wait", "100")
        assert "stores 'stated', 'undeclared' can return stale values" in printed
        with kvclient.sync.connect(address, timeout=60) as kv:
            kv.put("k", 1)
            kv.store("undeclared").put("k", 1)
        subprocess.run([sys.executable, "-c", OLD_GET, address], env=released, cwd=tmp_path, check=True)
        succeed(tmp_path, *APPLY)
        succeed(tmp_path, *APPLY, "--unchanged-ok", env=released)  # it sends r = 1 for a file without `r`
        wait_for_r(address, numbers | {"default": "majority", "undeclared": "majority"})
        succeed(tmp_path, "backup", "backup.gz")

        restart(NAMES, released)
        wait_for_r(address, numbers)
        succeed(tmp_path, "restore", "backup.gz", "--store", "undeclared", "--into", "copy", env=released)
        restart(NAMES, None)
        again = numbers | {"default": "majority", "copy": 1}  # release 0.13 has rewritten the settings without the flag
        wait_for_r(address, again)
        succeed(tmp_path, "restore", "backup.gz", "--store", "undeclared", "--into", "new")
        wait_for_r(address, again | {"new": "majority"})


def test_a_cluster_that_up_started_without_a_file_switches_once_and_then_keeps_its_option(tmp_path, released):
    directory = tmp_path / ".kvnode"
    directory.mkdir()
    # This is how `up` saves a cluster without a file. Free ports keep the test away from a developer's own cluster.
    (directory / "cluster.toml").write_text(plan.on_free_ports(config.local(3, directory)).to_toml())
    (directory / "supervisor.lock").touch()

    def start(*options, env=None):
        try:
            printed = succeed(tmp_path, "up", "--detach", "--no-gateway", *options, env=env)
            quorums = json.loads(succeed(tmp_path, "status", "--json"))["quorums"]
            return "a default read now waits for a majority" in printed, quorums["default"]["r"] == 1
        finally:
            kvnode("down", cwd=tmp_path)

    assert start(env=released) == (False, True)
    assert start() == (True, False)
    assert start() == (False, False)
    assert start("-r", "1") == (False, True)
    assert start() == (False, True)
