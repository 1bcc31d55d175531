"""Mutants that let one sick node, or one large value, stall requests (R101-R103)."""

from __future__ import annotations

import math

from kvnode.cluster.peers import Peers
from kvnode.core.health import Slowness
from kvnode.net import connection
from scripts.harness.simulator.patching import Patcher


def slow_node_is_not_detected(patch: Patcher) -> None:
    """Ignore all delays, so that only a dead or cut-off node is avoided."""
    patch.setattr(Slowness, "add", lambda self, delay_s, others_s: None)


def coordinator_does_not_avoid_degraded_node(patch: Patcher) -> None:
    """Contact replicas in their order of preference, whatever their health."""
    patch.setattr(Peers, "avoided_last", lambda self, owners: owners)


def large_message_blocks_its_link(patch: Patcher) -> None:
    """Send a large message in one piece, so that everything else waits behind it."""
    patch.setattr(connection, "LARGE_BYTES", math.inf)


def round_is_retried_during_transfer(patch: Patcher) -> None:
    """Time out a round although its large value is still on its way."""
    patch.setattr(Peers, "is_delayed_by_transfer", lambda self, awaited, overdue_s: False)
