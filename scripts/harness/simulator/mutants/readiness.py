"""Mutants that report a node as ready too early, or never (R152)."""

from __future__ import annotations

from kvnode.server.node.readiness import Readiness
from kvnode.server.repair.catch_up import CatchUp
from scripts.harness.simulator.patching import Patcher


def only_outbound_links_count(patch: Patcher) -> None:
    """Assume that every peer which this node reaches has a link to it too."""
    patch.setattr(Readiness, "_linked", lambda self: self._peers.responsive)


def rebuild_is_ignored(patch: Patcher) -> None:
    """Report a node as ready while it is receiving the data of a lost one."""
    patch.setattr(Readiness, "_awaits_data", lambda self: False)


def dead_node_is_awaited(patch: Patcher) -> None:
    """Wait for a link from every member, even one that no node reaches."""
    patch.setattr(Readiness, "_running", Readiness._others)


def missed_writes_are_ignored(patch: Patcher) -> None:
    """Report a restarted node as ready until a peer says that its hints are overdue."""
    patch.setattr(CatchUp, "is_returning", lambda self: False)
