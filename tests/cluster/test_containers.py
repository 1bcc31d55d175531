"""Real nodes with the environment that the Helm chart gives them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from http.client import HTTPConnection

import pytest
from support.real_clusters import kvnode

from kvnode import config as configuration
from kvnode.local import plan

pytestmark = pytest.mark.slow


def wait_until_ready(process, port, text):
    for _ in range(1200):
        assert process.poll() is None
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/readyz")
            reply = connection.getresponse()
            if reply.status == 200 and text in reply.read():
                return
        time.sleep(0.1)
    pytest.fail(f"/readyz never said {text}")


def test_a_node_reports_its_location_and_stays_ready_after_it_has_left(tmp_path):
    config = plan.on_free_ports(configuration.local(2, tmp_path / "data"))
    config = replace(config, partitions=4, stores={"default": configuration.StoreConfig(replicas=1)})
    (tmp_path / "cluster.toml").write_text(config.to_toml())
    ports = dict(zip(("n1", "n2"), plan.free_ports(2), strict=True))

    def start(name):
        variables = {"KVNODE_MACHINE": f"m-{name}", "KVNODE_MACHINE_ZONE": f"z-{name}", "KVNODE_STAY_AFTER_LEAVE": "1"}
        variables["KVNODE_METRICS_AT"] = str(ports[name])
        line = [sys.executable, "-m", "kvnode", "node", name]
        process = stack.enter_context(subprocess.Popen(line, cwd=tmp_path, env=os.environ | variables))
        stack.callback(process.kill)
        return process

    def stop(process):
        process.send_signal(signal.SIGHUP)
        process.terminate()
        assert process.wait(60) == 0

    with ExitStack() as stack:
        member, leaving = start("n1"), start("n2")
        critical = json.loads(kvnode("status", "--wait", "100", "--json", cwd=tmp_path).stdout)["critical"]
        assert (critical["zone"], critical["host"]) == (["z-n1", "z-n2"], ["m-n1", "m-n2"])
        assert kvnode("leave", "n2", "--yes", cwd=tmp_path).returncode == 0
        wait_until_ready(leaving, ports["n2"], b"has left")
        stop(leaving)
        wait_until_ready(start("n2"), ports["n2"], b"has left")  # a drain recreates the pod
        assert kvnode("status", "--wait", "100", cwd=tmp_path).returncode == 0
        stop(member)
