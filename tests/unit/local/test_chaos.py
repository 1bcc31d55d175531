"""The schedule of `LocalCluster.chaos`, on a supervisor that only remembers which nodes run."""

from dataclasses import asdict
from itertools import islice

import pytest

from kvnode.local.chaos import Chaos
from kvnode.local.process_faults import ProcessFaults
from kvnode.local.statefile import NodeState


def supervisor(nodes):
    """Return a function that answers requests. It must know which nodes run, or `heal` would restart them all."""
    pids = dict.fromkeys(nodes, 1)

    def request(do, node="", **_):
        if do in ("kill", "restart"):
            pids[node] = int(do == "restart")
        children = [asdict(NodeState(name, "", pid, "", "serving", "")) for name, pid in pids.items()]
        return {"nodes": children, "gateway": None}

    return request


def faults_of(seed, kinds=None, nodes=("n1", "n2", "n3")):
    faults = ProcessFaults(nodes, supervisor(nodes))
    pauses = list(islice(Chaos(faults, seed, kinds)._pauses, 40))
    return pauses, [fault.text for fault in faults._log.faults]


def test_the_same_seed_gives_the_same_schedule():
    assert faults_of(7) == faults_of(7, ["partition", "kill", "pause"]) != faults_of(8)


def test_with_faults_of_calls_the_nodes_have_the_same_faults_but_are_mostly_healthy():
    pauses, faults = faults_of(7, "all")
    assert faults == faults_of(7)[1]
    assert sum(pauses[::2]) > 1.5 * sum(pauses[1::2])
    assert faults_of(7, "calls") == ([], [])


def test_a_kind_that_is_left_out_does_not_occur():
    assert any("partition" in text for text in faults_of(7)[1])
    assert not any("partition" in text for text in faults_of(7, ["kill", "pause"])[1])


@pytest.mark.parametrize("kinds", [["partition"], ["flood"], []])
def test_an_impossible_choice_is_refused(kinds):
    with pytest.raises(ValueError, match=r"choose from kill, pause, calls, all$"):
        faults_of(7, kinds, nodes=["n1"])
