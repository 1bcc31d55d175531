"""Mutants that let one sick node, or one large value, stall requests (R18, R101-R103)."""

from __future__ import annotations

import math

from kvnode.core.health import Slowness
from kvnode.core.health_table import HealthTable
from kvnode.server.cluster import health_monitor
from kvnode.server.cluster.peers import Peers
from kvnode.server.coordinator.strong import timeouts
from kvnode.server.coordinator.strong.key_queue import KeyQueue
from kvnode.server.net import connection
from scripts.harness.simulator.patching import Patcher


def slow_node_is_not_detected(patch: Patcher) -> None:
    """Ignore all delays, so that only a dead or cut-off node is avoided."""
    patch.setattr(Slowness, "add", lambda self, delay_s, others_s: None)


def transfers_are_always_exempt(patch: Patcher) -> None:
    """Never count a node as slow while its links carry large messages."""
    patch.setattr(health_monitor, "LAG_S", math.inf)


def transfers_are_never_exempt(patch: Patcher) -> None:
    """Count a node as slow although only its own large messages delay its probes."""
    patch.setattr(health_monitor.HealthMonitor, "_is_exempt", lambda self, now_s: False)


def coordinator_does_not_avoid_degraded_node(patch: Patcher) -> None:
    """Contact replicas in their order of preference, whatever their health."""
    rank = HealthTable.rank

    def mutated(table: HealthTable, suspected: int, now_s: float) -> None:
        rank(table, suspected, now_s)
        table._ranks = [(False, False, *rest) for _, _, *rest in table._ranks]  # type: ignore[misc]

    patch.setattr(HealthTable, "rank", mutated)


def large_message_blocks_its_link(patch: Patcher) -> None:
    """Send a large message in one piece, so that everything else waits behind it."""
    patch.setattr(connection, "LARGE_BYTES", math.inf)


def backoff_ignores_slow_rounds(patch: Patcher) -> None:
    """Retry a preempted round within `backoff_max_s`, however long rounds take."""
    backoff_s_max = timeouts.backoff_s_max
    patch.setattr(
        timeouts, "backoff_s_max", lambda queue, round_, limits, *_: backoff_s_max(queue, round_, limits, 0.0, 0.0)
    )


def retry_has_the_same_timeout(patch: Patcher) -> None:
    """Give the retry of a round that timed out no more time than that round had."""
    until_s = timeouts.until_s

    def mutated(queue: KeyQueue, timeout_s: float, round_s: float) -> float:
        queue.setbacks = ()
        return until_s(queue, timeout_s, round_s)

    patch.setattr(timeouts, "until_s", mutated)


def round_is_retried_during_transfer(patch: Patcher) -> None:
    """Time out a round although its large value is still on its way."""
    patch.setattr(Peers, "is_delayed_by_links", lambda self, awaited, overdue_s: False)


def split_vote_awaits_the_round_timeout(patch: Patcher) -> None:
    patch.setattr(timeouts, "split_vote_until_s", lambda queue, round_s: math.inf)
