"""Mutants of the client's routing, which let one node slow down or mislead applications (R66, R154)."""

from __future__ import annotations

from kvclient.net.connections.connection import NodeConnection
from kvclient.net.routing.pool import ConnectionPool
from scripts.harness.simulator.patching import Patcher


def client_never_avoids_a_node(patch: Patcher) -> None:
    patch.setattr(NodeConnection, "is_avoided", property(lambda link: False))


def connect_awaits_no_serving_node(patch: Patcher) -> None:
    """R154. tests/simulation/test_another_cluster.py catches this one."""
    patch.setattr(ConnectionPool, "_is_warm", lambda pool, others: others.issubset(pool._last_attempts))
