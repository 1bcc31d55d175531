"""Mutants of the queues of a busy node (R135).

The history checkers ignore waiting times, so the fixed schedule of tests/simulation/test_fairness.py catches the
mutants that are only unfair.
"""

from __future__ import annotations

from kvnode.server.cluster.peers import Link
from kvnode.server.coordinator.scheduling import tenant_queues
from kvnode.server.coordinator.scheduling.backlog import Backlog
from scripts.harness.simulator.patching import Patcher


def displaced_request_still_starts(patch: Patcher) -> None:
    make_room = Backlog.make_room

    def mutated(backlog: Backlog, link: Link) -> bool:
        waiting = backlog._quick._longest.waiting
        newest = waiting[-1] if waiting else None
        has_room = make_room(backlog, link)
        if has_room and newest is not None:
            request, _ = newest
            backlog._begin(request)
        return has_room

    patch.setattr(Backlog, "make_room", mutated)


def tenants_share_one_queue(patch: Patcher) -> None:
    patch.setattr(tenant_queues, "tenant_of", lambda link: None)


def full_node_displaces_nothing(patch: Patcher) -> None:
    patch.setattr(Backlog, "make_room", lambda backlog, link: False)
