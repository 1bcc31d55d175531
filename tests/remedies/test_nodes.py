"""The advice of `status` and of `/readyz` about nodes, their machines and the network."""

from __future__ import annotations

import asyncio
import errno
import json
import re
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

import kvclient
from kvnode.local import plan
from kvnode.local.statefile import LocalError
from kvnode.server.cluster import unreachable_log
from kvnode.testing.simulation.world import MAIN
from kvnode.tools.admin import output, target
from kvnode.tools.admin.progress_line import Step
from kvnode.tools.cli.change_runner import ChangeRequest, send_change

pytestmark = pytest.mark.slow


def is_unready(site, name, quote):
    site.until(site[name].node.lifecycle.why_not_ready, lambda reason: quote in reason)


def empty(site, name):
    site.stop(name)
    site[name].replace_disk()
    site.start(name)


def write_for(site, seconds):
    for _ in range(seconds * 4):
        with suppress(kvclient.KvError):
            site.run(site.kv.put("busy", 1, consistency="strong"))
        site.wait(0.25)


@pytest.mark.remedy("n2 is down", "start it on its machine", "no further failure can be tolerated")
def test_a_stopped_node_is_started(site):
    site.up()
    site.stop("n2")
    site.reports()
    site.start("n2")


@pytest.mark.remedy("no quorum for", "check the other nodes and the network")
def test_a_stopped_majority_is_brought_back(site):
    site.up()
    site.stop("n2", "n3")
    assert "salvage" not in site.reports()
    site.start("n2", "n3")


@pytest.mark.remedy("the disk of n2 is full", "the disk of this node is full")
def test_disk_space_is_freed(site):
    site.up()
    site.do(site.faults.fill_disk, "n2")
    write_for(site, 1)
    site.reports("the disk of n2 is full")
    is_unready(site, "n2", "the disk of this node is full")
    site.do(site.faults.heal)


@pytest.mark.parametrize(("fault", "words"), [("is_stalled", "hangs"), ("is_full", "is full")])
@pytest.mark.parametrize(("nodes", "failed"), [(3, 1), (3, 2), (3, 3), (1, 1)])
def test_health_counts_only_the_replicas_that_can_store_writes(site, fault, words, nodes, failed):
    site.up(f"[stores.default]\nreplicas = {nodes}", nodes=nodes)
    for host in site.world.hosts[:failed]:
        setattr(host.disk, fault, True)
    site.wait(2)
    with suppress(kvclient.KvError):
        site.run(site.kv.put("busy", 1, consistency="strong"))
    site.wait(6)
    has_quorum = 2 * failed < nodes
    text = site.kvnode("status", code=0 if has_quorum else 1)
    assert ("no further failure can be tolerated" if has_quorum else f"while the disk of n1 {words}") in text
    assert "has missed writes" not in text
    assert "the cluster survives" not in text
    assert site.run(site.kv.health()).ok == has_quorum
    reports = site.run(site.kv.status()).values()
    assert {report["without_quorum"] for report in reports} == {0 if has_quorum else 4}
    if failed == nodes:  # R152: load balancers need the nodes for reads
        assert {report["why_not_ready"] for report in reports} == {""}
    site.do(site.faults.heal)


@pytest.mark.remedy("is not serving yet")
def test_the_peers_of_a_new_node_are_started(site):
    site.build()
    site.start("n2")
    site.reports()
    site.start("n1", "n3")


@pytest.mark.remedy("is waiting to be admitted")
def test_an_empty_node_is_admitted_with_the_command_that_ring_shows(site):
    site.up()
    empty(site, "n2")
    site.reports()
    site.kvnode(*site.kvnode("ring").split("`")[1].split()[1:])


@pytest.mark.remedy("too few replicas to tolerate a node failure", "is waiting to join")
def test_a_small_cluster_gets_a_node_and_a_replica(site):
    site.up("[stores.default]\nreplicas = 2", nodes=2, spares=1)
    site.start("n3")
    site.reports()
    site.kvnode("join", "n3")
    site.edit(replace(site.config(), nodes=site["n3"].config.nodes))
    site.kvnode("apply")


@pytest.mark.remedy("is leaving, and waits to hand over")
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_leaving_node_names_the_replica_that_it_waits_for(site, is_lost):
    async def kill_before_the_handover():
        while site["n1"].node.lifecycle.state != "leaving":
            await asyncio.sleep(0.001)
        site.faults.kill("n2")

    site.build(nodes=5, partitions=8)
    site.start("n2", "n3", "n4", "n5")
    site.world.is_repair_held = True  # so that n1 keeps its hints until it leaves
    site.start("n1")
    site.wait(1)
    site.world.is_repair_held = False
    site.run(site.world.serving())
    site.stop("n2")
    site.run(site.connect().put_many({str(number): 1 for number in range(32)}))
    site.start("n2")
    site.wait(5)
    killer = site.do(asyncio.ensure_future, kill_before_the_handover())
    site.kvnode("leave", "n1")
    assert killer.done()
    with patch.object(unreachable_log._log, "warning") as warning:
        site.wait(10)
    logged = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    assert any("waits to hand over its hints, but cannot reach: n2" in line for line in logged)
    site.reports("n1 is leaving, and waits to hand over writes that n2 missed")
    if is_lost:
        site.kvnode("leave", "n2", "--dead")
    else:
        site.start("n2")
    site.until(lambda: site["n1"].has_left, bool)
    site.file.write_text(replace(site.world.config, nodes=site.world.config.nodes[1 + is_lost :]).to_toml())


@pytest.mark.remedy("will be rejected again")
def test_one_node_from_a_snapshot_is_rebuilt(site):
    site.up()
    snapshot = site["n2"].backup()
    write_for(site, 3)
    site.stop("n2")
    site["n2"].restore(snapshot)
    site.start("n2")
    assert "`kvnode replace --config" in site.reports()
    empty(site, "n2")
    site.wait(1)
    site.kvnode("replace", "n2")


@pytest.mark.remedy("too few nodes are left to rebuild it")
def test_a_majority_from_snapshots_gets_its_latest_directories(site):
    site.up()
    snapshots = {name: site[name].backup() for name in ("n1", "n2")}
    write_for(site, 3)
    site.stop(*snapshots)
    latest = {name: site[name].backup() for name in snapshots}
    for name, snapshot in snapshots.items():
        site[name].restore(snapshot)
        site.start(name)
        site.wait(1)
    assert "kvnode replace" not in site.reports()
    for name, directory in latest.items():
        site[name].restore(directory)
        site.start(name)


@pytest.mark.remedy("to see the progress", "this node is receiving data for", "A membership change does not finish")
def test_a_change_finishes_when_the_node_that_it_waits_for_is_back(site):
    site.up(spares=1)
    site.start("n4")
    site.reports("is waiting to join")
    site["n3"].disk.is_stalled = True
    send_change(target.from_file(site.file), ChangeRequest("join", "n4"))
    site.reports("to see the progress")
    is_unready(site, "n4", "this node is receiving data for")
    assert "n3" in site.kvnode("ring").partition("waiting:")[2]
    site.do(site.faults.heal)


@pytest.mark.remedy("cannot be purged until")
def test_a_purge_continues_when_the_replica_is_back(site):
    site.up("[stores.default]\ngc_grace = 60")
    site.stop("n2")
    for number in range(8):
        site.run(site.kv.delete(f"k{number}"))
    site.wait(60)  # only a tombstone whose grace period is over waits for the replica
    site.reports()
    site.start("n2")


@pytest.mark.remedy("locked by transactions")
def test_locked_keys_are_released_when_the_failed_nodes_are_back(site):
    site.up()
    site.run(site.kv.transact({f"k{number}": kvclient.Put(1) for number in range(8)}))
    holder = max(site.world.hosts, key=lambda host: host.node.stats()["transactions"]["open"])
    failed = [host.name for host in site.world.hosts if host is not holder]
    site.do(site.faults.kill, *failed)
    site.reports()
    site.start(*failed)
    site.until(lambda: holder.node.stats()["transactions"]["open"], lambda count: count == 0)


@pytest.mark.remedy("are serving but cannot reach each other")
def test_a_firewall_between_nodes_is_opened(site):
    site.up()
    site.do(site.faults.partition, "n1")
    site.reports(*site.quotes, "does not survive the loss of node n2 or n3")
    site.do(site.faults.heal)


@pytest.mark.remedy("does not reply here, but")
@pytest.mark.parametrize("fault", ["is_refused", "is_blocked"])
def test_nodes_that_only_this_machine_cannot_reach_are_not_reported_as_down(site, fault):
    site.up()
    wires = [site.world.network.wire(MAIN, name) for name in ("n2", "n3")]
    for wire in wires:
        setattr(wire, fault, True)
    text = site.reports()
    assert "survives is unknown" in text
    assert [claim for claim in ("no quorum", "no further failure", "not survive", "is down") if claim in text] == []
    assert json.loads(site.kvnode("status", "--json", code=1))["unseen"] == ["n2", "n3"]
    for wire in wires:
        site.do(setattr, wire, fault, False)


@pytest.mark.remedy("among themselves is unknown")
def test_the_other_side_of_a_partition_is_unknown(site):
    site.up()
    site.do(site.faults.partition, "n1")
    site.do(site.faults.disconnect, "n2", "n3")
    assert "so its state is unknown" in site.reports()
    site.do(site.faults.heal)
    site.do(site.faults.partition, "n1")
    site.do(site.faults.disconnect, "n1")
    assert "no quorum for" not in site.reports("no further failure can be tolerated")
    site.do(site.faults.heal)


@pytest.mark.remedy("is running and connects to", "cannot connect to this node")
def test_the_port_of_a_node_is_opened(site):
    site.up()
    wires = [site.world.network.wire(name, "n3") for name in (MAIN, "n1", "n2")]
    for wire in wires:
        wire.is_refused = True
    site.restart("n3")
    site.reports("is running and connects to")
    is_unready(site, "n3", "cannot connect to this node")
    for wire in wires:
        wire.is_refused = False


@pytest.mark.remedy("does not know yet whether", "this node has restarted")
def test_a_node_stops_waiting_for_a_silent_peer(site):
    site.up()
    site.stop("n3")
    site.do(site.faults.cut_power, "n2")
    site.wait(5)
    site.start("n3")
    reasons = []
    while reason := site["n3"].node.lifecycle.why_not_ready():
        reasons.append(reason)
        assert len(reasons) < 1000
        site.wait(0.02)
    assert "does not know yet whether" in str(set(reasons))
    assert "this node has restarted" in str(set(reasons))
    site.start("n2")


@pytest.mark.remedy("n2 is degraded", "check the disk, and what else uses it", "Requests are slow")
def test_a_slow_disk_is_relieved(site):
    site.up()
    usual_s, site["n2"].disk.sync_s = site["n2"].disk.sync_s, 3.0
    write_for(site, 3)
    site.reports("n2 is degraded", "check the disk")
    site["n2"].disk.sync_s = usual_s


@pytest.mark.remedy("check its network link")
def test_a_slow_link_is_repaired(site):
    site.up()
    site.do(site.faults.slow, "n2", delay=0.4)
    site.reports()
    site.do(site.faults.heal)


@pytest.mark.remedy("check whether its process is stopped")
def test_a_stopped_process_is_continued(site):
    site.up()
    site.do(site.faults.pause, "n2")
    site.wait(1.5)
    site.reports()
    site.do(site.faults.resume, "n2")


@pytest.mark.remedy("check its machine for CPU limits")
def test_a_cpu_limit_is_lifted(site):
    site.up()
    for _ in range(12):
        site.do(site.faults.pause, "n2")
        site.wait(0.4)
        site.do(site.faults.resume, "n2")
        site.wait(0.02)
    site.reports()


@pytest.mark.remedy("wait until it has them")
def test_a_returned_node_catches_up(site):
    site.up("[limits]\nrepair_bytes_per_s = 65536")
    site.stop("n2")
    site.run(site.kv.put_many({f"k{number}": bytes(10_000) for number in range(60)}))
    site.start("n2")
    site.reports()


@pytest.mark.remedy("is catching up, with", "before you stop another node")
def test_status_waits_for_a_node_that_is_catching_up_and_shows_what_remains(site, monkeypatch):
    site.up("[limits]\nrepair_bytes_per_s = 65536")
    site.stop("n2")
    site.run(site.kv.put_many({f"k{number}": bytes(10_000) for number in range(30)}))
    site.start("n2")
    assert "n2 is catching up" in site.reports()
    work = Step("", "", None)
    titles = []
    monkeypatch.setattr(output, "step", lambda title: nullcontext(work))
    monkeypatch.setattr(time, "sleep", lambda seconds: (titles.append(work.title), site.wait(1)))
    assert "catching up" not in site.kvnode("status", "--wait", "600")
    queued = [int(found[1]) for title in titles if (found := re.match(r"waiting: n2 .* with (\d+) writes?", title))]
    assert queued[0] > queued[-1]


@pytest.mark.remedy("the clock of")
def test_a_clock_is_corrected(site):
    site.up()
    site.faults.skew_clock("n2", offset=5)
    site.reports()
    site["n2"].clock.correct()


@pytest.mark.slow
@pytest.mark.remedy("most clocks were set back")
def test_clocks_that_were_set_back_catch_up_with_cluster_time(site):
    site.up()
    site.faults.skew_clock("n1", "n2", "n3", offset=-2)
    site.reports()


@pytest.mark.remedy("rejects further clients", "close unused clients")
def test_unused_clients_are_closed(site):
    site.up("[limits]\nconnections_max = 8")
    clients = [site.connect() for _ in range(7)]
    site.reports()
    for client in clients:
        site.run(client.close())


@pytest.mark.remedy("is not an address of this machine")
def test_each_host_starts_its_own_node(site):
    site.build()
    foreign = OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
    with patch.object(plan, "listen_once", side_effect=foreign), pytest.raises(LocalError, match=site.quotes[0]):
        plan.check_addresses(site.world.config)
    site.start("n1", "n2", "n3")
