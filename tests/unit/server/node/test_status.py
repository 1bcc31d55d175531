"""A node's STATUS reply agrees with its declared type."""

from __future__ import annotations

import msgspec
from support.world import World

from kvclient.wire.status import NodeStatus
from kvnode.server import messages as m
from kvnode.server.process.stats import process_stats

ADDED_ELSEWHERE = {
    "clients",
    "certificate_ends_s",
    "certificate_days",
    "user_certificate_days",
    "cluster",
    "zone",
    "error",
    "writable",
}
"""Fields that come from the node's credentials, or from the program or user that queries the node."""
ONLY_WITH_TAGS = {"hot_tags"}


def test_status_has_exactly_the_declared_fields_and_types() -> None:
    world = World()
    world.put("k", b"v")
    reply = world.request(0, m.Status).reply
    assert isinstance(reply, m.Result)
    status = {**reply.stats, **process_stats()}
    assert msgspec.convert(status, NodeStatus) == status  # converting drops undeclared fields, at any depth
    assert set(status) == set(NodeStatus.__annotations__) - ADDED_ELSEWHERE - ONLY_WITH_TAGS
