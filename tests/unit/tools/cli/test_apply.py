"""`kvnode plan` and `apply` against a simulated cluster: what they show, and that they do no more (R155)."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from simulation.small import CONFIG, serving

import kvclient
from kvnode import config as configuration
from kvnode.config import StoreConfig, store_tables
from kvnode.core.store_record import differences
from kvnode.tools.admin import consequences, output, probe
from kvnode.tools.cli.apply import ApplyRunner
from kvnode.tools.cli.change_runner import ChangeRequest
from kvnode.tools.cli.options import ClusterOptions


def file(weight=1.0, **stores):
    nodes = (replace(CONFIG.nodes[0], weight=weight), *CONFIG.nodes[1:])
    added = {name: StoreConfig(name, **each) for name, each in stores.items()}
    return replace(CONFIG, nodes=nodes, stores={**CONFIG.stores, **added})


@pytest.fixture
def world(monkeypatch):
    """Return a cluster to which the commands send their requests."""
    made = serving()
    made.run(asyncio.sleep(1))
    monkeypatch.setattr(asyncio, "run", made.run)
    monkeypatch.setattr("time.sleep", lambda seconds: made.run(asyncio.sleep(seconds)))
    yield made
    made.close()


def apply(config, meanwhile=lambda: None, *, dry_run=False, as_json=False, unchanged_ok=False):
    """Run the command, call `meanwhile` while it asks for confirmation, and return the exit code."""

    class Runner(ApplyRunner):
        def _confirm(self):
            meanwhile()

    cluster = ClusterOptions(None, tuple(node.address for node in CONFIG.nodes), None)
    flags = {"dry_run": dry_run, "yes": True, "as_json": as_json, "unchanged_ok": unchanged_ok}
    try:
        Runner(cluster, Path("cluster.toml"), config, **flags).apply()
    except SystemExit as stop:
        return stop.code
    return 0


def test_a_setting_that_was_changed_during_the_confirmation_is_not_undone(world, capsys):
    assert apply(file(drafts={"ttl_s": 600}), lambda: apply(file(cache={"bytes_max": 5_000_000}))) == 4
    assert "has changed since the plan was shown: the file would now also change" in capsys.readouterr().err
    assert {"cache", "drafts"} & set(world.hosts[0].node.view.stores) == {"cache"}


def elsewhere(config):
    """Return `config` with other ports, like the file from which a test cluster was started."""
    return replace(config, nodes=tuple(replace(node, port=node.port + 100) for node in config.nodes))


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize(("unchanged_ok", "code"), [(False, 4), (True, 0)])
def test_a_file_with_other_addresses_that_changes_nothing_only_adds_a_warning(
    world, capsys, as_json, unchanged_ok, code
):
    assert apply(elsewhere(file()), as_json=as_json, unchanged_ok=unchanged_ok) == code
    out, err = capsys.readouterr()
    assert err.startswith("kvnode: warning: --address selects")
    assert "rejected" not in err
    assert json.loads(out)["is_unchanged"] if as_json else "nothing to change" in out + err


@pytest.mark.parametrize("config", [file(2.0), file(drafts={})], ids=["ring", "stores"])
def test_a_file_with_other_addresses_that_would_change_the_cluster_is_refused(world, capsys, config):
    assert apply(elsewhere(config), unchanged_ok=True) == 4
    assert "rejected: --address selects" in capsys.readouterr().err
    assert apply(file(), unchanged_ok=False) == 4
    assert "nothing to change" in capsys.readouterr().err


def test_a_file_with_other_addresses_does_not_undo_a_change_that_follows_its_check(world, monkeypatch):
    def change_meanwhile(runner):
        monkeypatch.setattr(ApplyRunner, "_warn_of_quorums", lambda runner: None)
        assert apply(file(2.0, drafts={})) == 0

    monkeypatch.setattr(ApplyRunner, "_warn_of_quorums", change_meanwhile)
    assert apply(elsewhere(file()), unchanged_ok=True) == 0
    view = world.hosts[0].node.view
    assert (view.membership.ring.nodes[0].weight, "drafts" in view.stores) == (2.0, True)


def test_the_progress_bar_reaches_100_only_with_nothing_left_to_wait_for(world, monkeypatch):
    shown = []
    monkeypatch.setattr(output, "progress", lambda *_: nullcontext(lambda *state: shown.append(state)))
    assert apply(file(2.0)) == 0
    assert [state for state in shown if state[0] == 100] == shown[-1:] == [(100, "% done")]


def test_a_ring_that_was_changed_during_the_confirmation_is_not_undone(world):
    assert apply(file(2.0, drafts={}), lambda: apply(file(3.0))) == 4
    view = world.hosts[0].node.view
    assert view.membership.ring.nodes[0].weight == 3.0
    assert "drafts" not in view.stores


def test_a_change_goes_on_if_a_part_of_it_was_made_during_the_confirmation(world):
    assert apply(file(2.0, a={"ttl_s": 60}, b={}), lambda: apply(file(a={"ttl_s": 60}))) == 0
    view = world.hosts[0].node.view
    assert view.membership.ring.nodes[0].weight == 2.0
    assert "b" in view.stores


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["done", "interrupted", "aborted"])
def test_w_and_r_overlap_while_replicas_fall(world, monkeypatch, ending):
    def sizes():
        store = world.hosts[0].node.view.stores["a"]
        return store.replicas, store.w, store.r

    def follow(runner, stats, original=ApplyRunner._follow):
        assert sizes() == (3, 2, 2)
        if stats["is_joint"] and ending == "aborted":
            runner._ask(ChangeRequest("abort", ""))
        ended = original(runner, stats)
        if stats["is_joint"] and ending == "interrupted":
            raise KeyboardInterrupt
        return ended

    smaller = file(a={"replicas": 2, "w": 2, "r": 1, "ttl_s": 60})
    assert apply(file(a={"w": 2, "r": 2})) == 0
    with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
        patch.setattr(ApplyRunner, "_follow", follow)
        assert apply(smaller) == (ending == "aborted")
    world.run(asyncio.sleep(1))
    assert sizes() == {"done": (2, 2, 1), "interrupted": (2, 2, 2), "aborted": (3, 2, 2)}[ending]
    assert apply(smaller, unchanged_ok=True) == 0
    world.run(asyncio.sleep(1))
    assert sizes() == (2, 2, 1)


@pytest.mark.parametrize("dry_run", [False, True])
def test_nothing_to_change_is_distinguished_from_a_refusal(world, capsys, dry_run):
    assert apply(CONFIG, dry_run=dry_run) == 4
    assert capsys.readouterr().err.startswith("kvnode: nothing to change: ring 1 already matches")
    assert apply(CONFIG, dry_run=dry_run, unchanged_ok=True, as_json=True) == 0
    assert json.loads(capsys.readouterr().out)["is_unchanged"]
    assert apply(replace(CONFIG, partitions=8), dry_run=dry_run, unchanged_ok=True) == 4


@pytest.mark.slow
def test_a_plan_measures_what_will_be_evicted(world, capsys):
    async def fill():
        async with kvclient.connect(world.addresses) as kv:
            await kv.store("cache").put_many({f"k{number}": bytes(1000) for number in range(50)}, w=3)
        await asyncio.sleep(5)

    def planned():
        capsys.readouterr()
        assert apply(file(cache={"bytes_max": 10_000, "when_full": "evict"}), dry_run=True, as_json=True) == 0
        return json.loads(capsys.readouterr().out)["consequences"]

    world.run(fill())
    (evicted,) = planned()
    assert evicted.startswith('store "cache" holds 49.3 KiB')
    assert evicted.endswith("will be evicted")
    assert apply(file(cache={})) == 0
    assert planned() == [evicted]


def test_a_plan_escapes_the_line_feeds_in_names(world, capsys):
    edited = file(**{"a\nb": {"ttl_s": 60, "replicas": 2}})
    edited = replace(edited, nodes=tuple(replace(node, zone="a\nb") for node in edited.nodes))
    assert apply(edited, dry_run=True) == 0
    text = "".join(capsys.readouterr())
    assert "a\nb" not in text
    assert r'store "a\nb" keeps 2 instead of 3 copies' in text


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"consistency": "strong", "r": 1}, {"r": 1}, "weaker default level, eventual instead of strong"),
        ({"mix": "strong-only"}, {}, "accepts eventual writes"),
        ({"concurrency": "first-write"}, {}, "without an ETag overwrite"),
        ({"ttl_s": 60}, {}, "never expire"),
        ({}, {"durability": "os"}, "a power failure can lose them"),
        ({}, {"bytes_max": 1000}, "writes that grow it will be refused"),
        ({}, {"bytes_max": 9000, "when_full": "evict"}, "evicts keys once it reaches"),
        ({}, {"hash_tags": True}, None),
        ({}, None, "no longer declared"),
        ({}, {"consistency": "strong"}, None),
        ({"ttl_s": 60}, {"ttl_s": 600}, None),
    ],
)
def test_each_harmful_change_has_one_consequence(before, after, expected):
    was, now = (store_tables.to_tables((CONFIG if each is None else file(s=each)).stores) for each in (before, after))
    found = consequences.of_settings(differences(was, now), now, {"s": 5000}, refuses_undeclared=False)
    assert [expected in warning for warning in found] == ([True] if expected else [])


@pytest.mark.parametrize(
    "default", [{}, {"hash_tags": True}, {"replicas": 2, "q1": 1, "ttl_s": 9, "bytes_max": 9000, "when_full": "evict"}]
)
def test_the_printed_tables_give_the_same_stores(default, tmp_path):
    odd = {'a "b"\n.c': {"replicas": 1}, "cache": {"bytes_max": 5000, "when_full": "evict"}, "q": {"q1": 3, "q2": 1}}
    stores = file(default=default, tagged={"hash_tags": True}, **odd).stores
    tables = store_tables.from_welcome({name: vars(each) for name, each in stores.items()}, with_ring=True)
    head = replace(CONFIG, stores={}).to_toml()
    assert configuration.parse(head + store_tables.to_toml(tables), tmp_path).stores == stores


@pytest.mark.parametrize(("weight", "code"), [(1.0, 4), (2.0, 0)])
def test_a_member_that_the_file_omits_is_named(world, capsys, weight, code):
    stores = {name: store.with_quorums(2, 2, 2) for name, store in CONFIG.stores.items()}
    assert apply(replace(CONFIG, stores=stores)) == 0
    capsys.readouterr()
    edited = replace(file(weight), stores=stores)
    assert apply(replace(edited, nodes=edited.nodes[:2])) == code
    text = "".join(capsys.readouterr())
    assert "remove it with `kvnode leave n3`" in text
    assert text.count("matches") == text.count("except that it keeps n3") == 1


def stale_read_warnings(capsys):
    """Return the subject of each warning about W + R > N."""
    return [line.split(": ")[2] for line in capsys.readouterr().err.splitlines() if "W + R > N" in line]


def test_a_ring_change_names_only_the_stores_that_overlap_without_majorities(world, capsys):
    safe = {"c": {"w": 2, "r": 2}, "d": {"w": 2}, "e": {"w": 3, "consistency": "quorum"}, "f": {"r": 3}}
    assert apply(file(2.0, **safe), dry_run=True) == 0
    assert stale_read_warnings(capsys) == []
    assert apply(file(2.0, a={"w": 3}, b={"w": 1, "r": 3}, **safe), dry_run=True) == 0
    assert stale_read_warnings(capsys) == ["stores 'a', 'b'"]


def test_a_ring_change_names_a_store_with_one_replica_unless_its_level_is_quorum_or_strong(world, capsys):
    stores = {level: {"replicas": 1, "r": 1, "consistency": level} for level in ("eventual", "quorum", "strong")}
    assert apply(file(2.0, **stores), dry_run=True) == 0
    assert stale_read_warnings(capsys) == ["store 'eventual'"]


def test_the_settings_in_effect_get_a_warning_only_when_the_ring_changes(world, capsys):
    assert apply(file(a={"w": 3})) == 0
    assert stale_read_warnings(capsys) == []
    time.sleep(1)
    assert apply(file(2.0), dry_run=True, as_json=True) == 0
    assert stale_read_warnings(capsys) == ["store 'a'"]


def test_a_command_does_not_wait_for_a_frozen_first_node(world):
    world.pause(0)
    time.sleep(10)  # the other nodes no longer wait for it either
    began_s = world.loop.time()
    assert apply(file(2.0), dry_run=True) == 0
    assert world.loop.time() - began_s < probe.TIMEOUT_S


def test_a_command_goes_to_the_first_node_that_is_not_frozen(world):
    addresses = [(node.host, node.port) for node in CONFIG.nodes]
    assert world.run(probe.first_to_answer(addresses, "")) == 0
    world.pause(0)
    assert world.run(probe.first_to_answer(addresses, "")) == 1
