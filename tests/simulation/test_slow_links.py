"""The checker excuses a skipped node only if the simulated network has made that node's links slow enough (R111)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from kvclient.wire.status import NO_QUORUM
from kvnode.server.cluster.peers import Peers
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.promise_check import PromiseCheck
from scripts.harness.simulator.run import Trial
from scripts.harness.simulator.scenario import Action, Cluster, Fault, Scenario

pytestmark = pytest.mark.patches
ONSET_S, SLOW_S = 0.8, 4.0


def reports_and_excuses(
    fault: Fault, nodes: int = 3, onset_s: float = ONSET_S
) -> tuple[list[float], list[tuple[float, float]]]:
    """Return the times at which a node reports no quorum during `fault`, and the periods that excuse that."""
    fault = replace(fault, at_ms=1000 * onset_s, for_ms=1000 * SLOW_S)
    trial = Trial(Scenario(1, Cluster(nodes), ((Action("get", ("s0",)),),), (fault,)))
    try:
        return trial.world.run(_watch(trial.nemesis, trial.context.promises))
    finally:
        trial.world.close()


async def _watch(nemesis: Nemesis, promises: PromiseCheck) -> tuple[list[float], list[tuple[float, float]]]:
    world = nemesis.world
    for host in world.hosts:
        nemesis.start(host.index)
    await world.serving()
    faults, reports_s = asyncio.create_task(nemesis.run()), []
    for _ in range(70):
        await asyncio.sleep(0.1)
        if any(host.node.peers.health.degraded == NO_QUORUM for host in world.hosts):
            reports_s.append(world.loop.time())
    await faults
    return reports_s, list(promises.conditions().no_quorum_s)


@pytest.mark.parametrize("nodes", [3, 5])
def test_links_that_delay_heartbeats_excuse_each_true_report(nodes: int) -> None:
    reports_s, ((from_s, until_s),) = reports_and_excuses(Fault("slow node", 0, 0, (0,), 1000), nodes)
    assert from_s < min(reports_s) <= max(reports_s) < until_s


def test_the_excuse_ends_with_the_first_late_replies_if_the_links_stay_open() -> None:
    # The links become slow just after a heartbeat, so the node is never silent for long enough to close them.
    reports_s, ((from_s, until_s),) = reports_and_excuses(Fault("slow node", 0, 0, (0,), 1000), onset_s=1.2)
    assert from_s < min(reports_s) <= max(reports_s) < until_s < from_s + 3.0


@pytest.mark.parametrize(
    "fault",
    [Fault("slow node", 0, 0, (0,), 100), Fault("slow disk", 0, 0, (0,), 1000), Fault("slow link", 0, 0, (0, 1), 2000)],
    ids=lambda fault: fault.kind,
)
def test_a_false_report_does_not_excuse_itself(fault: Fault, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Peers, "is_cut_off", lambda peers: peers.view.local == 0)
    reports_s, excuses = reports_and_excuses(fault)
    assert reports_s
    assert not excuses
