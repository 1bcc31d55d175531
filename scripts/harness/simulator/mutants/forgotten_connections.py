"""Mutants of the client's handling of connections that a firewall has forgotten (R195, R196).

The fixed schedules of tests/simulation/test_forgotten_connections.py catch them.
"""

from __future__ import annotations

from math import inf

from kvclient.net.routing.pool import ConnectionPool
from kvclient.ops.requests import connection_checks
from scripts.harness.simulator.patching import Patcher


def silent_connections_are_kept(patch: Patcher) -> None:
    patch.setattr(ConnectionPool, "_check_silent_links", lambda pool: None)


def retries_use_unchecked_connections(patch: Patcher) -> None:
    async def check_none(pool: ConnectionPool, deadline_s: float) -> None:
        pass

    patch.setattr(connection_checks, "check_all", check_none)


def single_attempts_use_unchecked_connections(patch: Patcher) -> None:
    patch.setattr(connection_checks, "CONFIRMED_S", inf)
