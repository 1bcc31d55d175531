"""What release 0.3 does with a cluster whose replicas are spread over hosts (R124)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest
from support.real_clusters import RealCluster

import kvclient.sync
from kvnode import config as configuration
from kvnode.local import daemon, plan

pytestmark = pytest.mark.slow

KEYS = {f"k{number}": number for number in range(200)}


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have only one loopback address")
def test_an_old_client_reads_every_key_and_an_old_node_refuses_the_directory(tmp_path, install_release):
    config = plan.on_free_ports(configuration.local(4, tmp_path / "data"))
    nodes = [replace(node, host=f"127.0.0.{max(index, 1)}", zone="z") for index, node in enumerate(config.nodes)]
    config = replace(config, nodes=tuple(nodes), partitions=16)
    (tmp_path / "cluster.toml").write_text(config.to_toml())
    variables = os.environ | {"PYTHONPATH": str(install_release("0.3.0"))}

    def old(*arguments):
        command = [sys.executable, "-m", "kvnode", *arguments]
        return subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=100)

    with daemon.cluster(config):
        cluster = RealCluster(config)
        status = json.loads(cluster.kvnode("status", "--wait", "100", "--json").stdout)
        assert status["critical"] == {"zone": ["z"], "host": ["127.0.0.1"], "node": []}, "the addresses share a kernel"
        with kvclient.sync.connect(cluster.addresses) as kv:
            kv.put_many(KEYS, consistency="strong", raise_errors=True)
        assert "already matches" in old("apply").stderr
        cluster.control("kill", "n1")
        cluster.control("kill", "n2")
        lines = [json.loads(line) for line in old("export").stdout.splitlines()]
        assert {line["key"]: line["value"] for line in lines} == KEYS
    assert "has format 6" in old("node", "n3").stderr
