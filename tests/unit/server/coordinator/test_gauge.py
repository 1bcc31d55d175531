"""R159: a node that has been behind trusts its peers' sizes only once they have reported again."""

from __future__ import annotations

from support.world import World

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.coordinator.budget.gauge import Gauge
from kvnode.server.replica.usage import StoreUsage


def report() -> m.BudgetReport:
    return m.BudgetReport("default", m.BUDGET_READY, [], 0, 0, 0, 0, [])


def test_a_report_that_arrives_while_a_node_is_behind_does_not_let_it_evict() -> None:
    """It may have waited in the link during the whole outage, and count keys that were deleted since."""
    store = StoreConfig("default", replicas=3, bytes_max=1000)
    node = World(3, store=store).hosts[0].node
    gauge = Gauge(store, node.peers, StoreUsage(node.view), 0.0)
    for index in (1, 2):
        gauge.on_report(index, report(), 10.0)
    gauge.tick(10.1, is_behind=True)
    gauge.tick(10.2, is_behind=False)
    for index in (1, 2):
        assert gauge.awaits_reports
        gauge.on_report(index, report(), 10.3)
        gauge.tick(10.3, is_behind=False)
    assert not gauge.awaits_reports
