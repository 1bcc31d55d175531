"""An operator repairs the loss of several nodes by running the commands that the messages name (R39)."""

from __future__ import annotations

import re
from itertools import combinations

import pytest

from kvnode.tools.admin import target
from kvnode.tools.cli.change_runner import REFUSED, ChangeRequest, send_change

pytestmark = pytest.mark.slow

NAMES = ("n1", "n2", "n3", "n4", "n5")
KEYS = [f"k{number}" for number in range(16)]


def start(site, tables="", **options):
    site.up(tables, nodes=5, partitions=16, **options)
    for key in KEYS:
        site.run(site.kv.put(key, key, consistency="strong", w=3))
    site.wait(1)


def lose_disks(site, *names):
    site.stop(*names)
    for name in names:
        site[name].replace_disk()
    site.start(*names)
    site.wait(2)


def follow(site, text):
    """Run the first command in `text`, then the first in its output, and so on. Return the commands."""
    commands = []
    while found := re.search(r"`kvnode ([^`]+)`", text):
        commands.append(found[1])
        assert len(commands) < 8, (commands, text)
        text = site.kvnode(*found[1].split(), code=None)
        site.wait(2)
    return commands


def check_keys(site):
    kv = site.connect(consistency="strong")
    assert [site.run(kv.get(key)).value for key in KEYS] == KEYS


@pytest.mark.parametrize("pair", list(combinations(NAMES, 2)), ids="-".join)
def test_any_two_of_five_nodes_are_rebuilt(site, pair):
    start(site)
    lose_disks(site, *pair)
    commands = follow(site, site.kvnode("status", code=1))
    assert "--also-dead" in commands[2]
    check_keys(site)


def test_two_nodes_are_rebuilt_in_turn_if_enough_replicas_are_left(site):
    start(site, "[stores.default]\nreplicas = 5")
    lose_disks(site, "n1", "n2")
    site.kvnode("replace", "n1")
    site.kvnode("replace", "n2")  # n1 answers, which has met the empty n2 while both were waiting
    check_keys(site)


def test_two_lost_machines_are_removed(site):
    start(site)
    site.stop("n2", "n3")
    command = site.kvnode("leave", "n2", "--dead", code=REFUSED).split("`")[1]
    assert command == f"kvnode leave n2 --dead --also-dead n3 --accept-data-loss --config {site.file}"
    site.kvnode(*command.split()[1:])
    site.reports(f"`kvnode leave n3 --dead --config {site.file}`")
    site.kvnode("leave", "n3", "--dead")
    check_keys(site)


@pytest.mark.remedy("is declared dead: rebuild it")
def test_reports_count_no_fallback_in_the_place_of_a_dead_node(site):
    start(site)
    lose_disks(site, "n2", "n3")
    assert "n3 is declared dead too" in site.kvnode("replace", "n2", "--also-dead", "n3", "--accept-data-loss")
    site.wait(15)
    assert "`kvnode replace n3`" in site["n3"].node.lifecycle.waiting_reason
    site.reports()
    assert "does not survive the loss of node" in site.kvnode("status", code=1)
    assert "did not settle" in site.kvnode("status", "--wait", "1", code=None)
    assert site.run(site.kv.health()).ok
    site.stop("n1")
    site.wait(2)
    reports = site.run(site.kv.status()).values()  # each such partition has one replica left to report it
    assert site.run(site.kv.health()).without_quorum == sum(each.get("without_quorum", 0) for each in reports) > 0
    site.start("n1")
    site.wait(2)
    site.kvnode("replace", "n3")


def test_a_node_that_was_only_cut_off_never_serves_again(site):
    start(site)
    lose_disks(site, "n2")
    site.do(site.faults.partition, ["n3"], ["n1", "n2", "n4", "n5"])
    site.wait(5)
    site.kvnode("replace", "n2", "--also-dead", "n3", "--accept-data-loss")
    site["n3"].is_restored = True  # the simulation then expects a rejection
    site.do(site.faults.heal)
    site.wait(10)
    assert "n3 was declared dead" in str(site["n3"].death)
    check_keys(site)
    site.kvnode("leave", "n3", "--dead")


def test_no_change_starts_without_the_nodes_that_it_needs(site):
    start(site, spares=1)
    site.start("n6")
    site.stop("n2", "n3")
    site.wait(2)
    site.file.write_text(site.config("[stores.default]\nreplicas = 4", nodes=5, partitions=16).to_toml())
    for command in ("join n6", "leave n1", "replace n1 n6", "apply"):
        assert "`kvnode replace n2 --also-dead n3 --accept-data-loss --" in site.kvnode(*command.split(), code=REFUSED)
    site.file.write_text(site.world.config.to_toml())
    for other, reason in {"n1": "n1 is up", "n9": "there is no node n9", "n3": "use --accept-data-loss"}.items():
        assert reason in site.kvnode("replace", "n2", "n6", "--also-dead", other, code=REFUSED)
    site.start("n2")
    site.wait(2)
    site.kvnode("join", "n6")  # a join can do without one member
    site.start("n3")


def test_a_second_loss_during_a_replacement_is_repaired(site):
    start(site)
    lose_disks(site, "n2")
    site["n3"].disk.is_stalled = True
    assert send_change(target.from_file(site.file), ChangeRequest("replace", "n2"))["is_joint"]
    site.do(site.world.crash, site["n3"].index)
    site["n3"].replace_disk()
    site.do(site.faults.heal)  # this also starts n3
    site.wait(2)
    refusal = site.kvnode("replace", "n3", code=REFUSED)
    assert "cannot finish while n3 is not responding" in refusal
    assert follow(site, refusal)[0] == f"abort --config {site.file}"
    check_keys(site)


def test_no_key_moves_to_a_dead_node_alone(site):
    start(site, "[stores.single]\nreplicas = 1\n[stores.double]\nreplicas = 2")
    lose_disks(site, "n2", "n3")
    site.kvnode("replace", "n2", "--also-dead", "n3", "--accept-data-loss")
    plans = [site.kvnode("leave", name, "--dry-run", code=None) for name in ("n1", "n2", "n4", "n5")]
    assert "only on nodes that are declared dead (n3)" in "".join(plans)
    site.kvnode("replace", "n3", "--accept-data-loss")
    check_keys(site)


def test_the_loss_of_a_majority_leads_to_salvage(site):
    start(site)
    site.stop("n1", "n2", "n3")
    assert "`kvnode salvage`" in site.kvnode("replace", "n1", "--also-dead", "n2", "--also-dead", "n3", code=REFUSED)
    site.start("n1", "n2", "n3")
