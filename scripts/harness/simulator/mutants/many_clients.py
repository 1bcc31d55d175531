"""Mutants of a node's connection slots (R128) and of idle clients (R129).

No drawn scenario fills a node with clients, so the fixed schedules of tests/simulation/test_many_clients.py catch them.
"""

from __future__ import annotations

from kvclient.net.connections.activity import Activity
from kvclient.net.routing.pool import ConnectionPool
from kvnode.server.net import connection_slots
from scripts.harness.simulator.patching import Patcher


async def _no_wait(owner: object, argument: object) -> None:
    pass


def idle_clients_are_evicted(patch: Patcher) -> None:
    patch.setattr(connection_slots, "SILENT_S", 0.0)


def silent_clients_keep_their_slots(patch: Patcher) -> None:
    patch.setattr(connection_slots, "_is_silent", lambda link: False)


def extra_connections_keep_their_slots(patch: Patcher) -> None:
    patch.setattr(connection_slots.ConnectionSlots, "_close_extra", lambda slots, group: None)


def idle_clients_never_rest(patch: Patcher) -> None:
    patch.setattr(Activity, "rest", _no_wait)


def idle_clients_reconnect_at_once(patch: Patcher) -> None:
    patch.setattr(ConnectionPool, "_pause_while_idle", _no_wait)
