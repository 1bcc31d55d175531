"""A worker that is forked from a process with a sync client knows every node that its parent knew."""

from __future__ import annotations

import os
from typing import Any

import pytest

import kvclient.sync

pytestmark = pytest.mark.slow


def test_a_forked_worker_connects_while_the_only_given_address_is_down(new_cluster: Any) -> None:
    with new_cluster("forked") as cluster, kvclient.sync.connect(cluster.addresses[0]) as kv:
        kv.put("motto", "onward", consistency="strong")
        assert cluster.kvnode("kill", "n1").returncode == 0
        if not (child := os.fork()):
            try:
                item = kv.get("motto", consistency="strong")
                os._exit(0 if item is not None and item.value == "onward" else 1)
            finally:
                os._exit(2)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
