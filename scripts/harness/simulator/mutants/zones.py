"""Mutants of the routing of clients that have a zone (R126, R127)."""

from __future__ import annotations

from kvclient.net.connections.connection import NodeConnection
from kvclient.net.routing.zone_router import ZoneRouter
from kvnode.server.coordinator.contention import Contention
from scripts.harness.simulator.patching import Patcher


def client_stays_with_a_sick_local_replica(patch: Patcher) -> None:
    def is_local(router: ZoneRouter, link: NodeConnection) -> bool:
        return router._zones.get(link.name) == router._zone

    patch.setattr(ZoneRouter, "_is_preferred", is_local)


def contention_is_never_reported(patch: Patcher) -> None:
    patch.setattr(Contention, "advise", lambda contention, link, key: None)
