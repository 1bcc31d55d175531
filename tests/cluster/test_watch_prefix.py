"""`kvnode watch --prefix` and the blocking `watch_prefix`, on a real cluster (R108)."""

from __future__ import annotations

import json
import signal

import pytest
from support.real_clusters import RealCluster

import kvclient.sync

pytestmark = pytest.mark.slow


def test_the_command_and_the_blocking_client_report_keys_a_marker_and_changes(shared_cluster: RealCluster) -> None:
    with kvclient.sync.connect(shared_cluster.addresses, consistency="strong") as kv:
        item = kv.put("watched/a", 1)
        changes = kv.watch_prefix("watched/")
        assert [next(changes), next(changes)] == [("watched/a", item), ("", None)]
        text, as_json = (shared_cluster.start("watch", "--prefix", "watched/", *flags) for flags in ((), ("--json",)))
        assert text.stdout.readline() == "watched/a\t1\n"
        assert json.loads(as_json.stdout.readline())["etag"] == item.etag
        assert json.loads(as_json.stdout.readline()) == {"synced": True}
        kv.delete("watched/a")
        assert next(changes) == ("watched/a", None)
    assert text.stdout.readline() == "watched/a\t\n"
    assert json.loads(as_json.stdout.readline()) == {"key": "watched/a", "deleted": True}
    for command in (text, as_json):
        command.send_signal(signal.SIGINT)
        command.communicate(timeout=60)
        assert command.returncode == 0
