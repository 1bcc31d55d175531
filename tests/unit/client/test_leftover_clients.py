"""The sync clients that a test module leaves open do not run during later tests."""

from __future__ import annotations

import pytest
from support import leftover_clients

import kvclient
from kvclient.integrations import _common


def test_a_backends_client_is_closed_and_the_next_module_gets_a_new_one(served):
    url = f"kvnode://{served.nodes[0].address}"
    left = _common.connect(url)
    left.put("k", 1)
    leftover_clients.close_all()
    with pytest.raises(kvclient.NotConnected, match="closed"):
        left.get("k")
    assert _common.connect(url).get("k").value == 1
    leftover_clients.close_all()
