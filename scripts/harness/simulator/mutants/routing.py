"""A mutant of the client's routing, which lets one sick node slow down applications (R66)."""

from __future__ import annotations

from kvclient.net.connection import NodeConnection
from scripts.harness.simulator.patching import Patcher


def client_never_avoids_a_node(patch: Patcher) -> None:
    patch.setattr(NodeConnection, "is_avoided", property(lambda link: False))
