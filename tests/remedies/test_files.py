"""The advice of `status` and of `apply` about cluster files and store settings."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest
from click.testing import CliRunner

import kvclient
from kvnode.config import UserConfig
from kvnode.server.process import fd_limits
from kvnode.tools.admin import output
from kvnode.tools.cli.app import cli
from kvnode.tools.cli.apply import ApplyRunner

pytestmark = pytest.mark.slow
DRAFTS = "[stores.drafts]\nttl = 600"
LIMITS = "[limits]\ntimeout_s = 9"


def cache(bytes_max, when_full="evict"):
    return f'[stores.cache]\nbytes_max = {bytes_max}\nwhen_full = "{when_full}"'


def fill(site, count=30):
    with suppress(kvclient.KvError):
        for number in range(count):
            site.run(site.kv.store("cache").put(f"k{number}", bytes(10_000)))
            site.wait(0.05)


@pytest.mark.remedy("differs from the cluster's store settings", "the edit is not applied yet")
def test_an_edit_is_applied(site):
    site.up()
    site.edit(DRAFTS)
    site.reports()
    assert "drafts" in site.kvnode("plan")
    site.kvnode("apply")


@pytest.mark.remedy("shows all differences", "copy them into the file")
def test_outdated_files_are_updated_from_the_cluster(site):
    site.up()
    site.file.write_text(site.config(DRAFTS).to_toml())
    site.reports("shows all differences")
    assert "drafts" in site.kvnode("plan")
    site.kvnode("apply")
    site.reports("copy them into the file")
    site.edit(site.kvnode("stores", "--toml"))


@pytest.mark.remedy("the edit is waiting", "the edit is being applied")
def test_a_reloaded_edit_takes_effect_once_the_nodes_are_back(site):
    site.up()
    site.stop("n2", "n3")
    site.edit(DRAFTS)
    site.do(site["n1"].node.reload, site["n1"].config)
    site.reports("the edit is being applied")
    site.reports("the edit is waiting")
    site.start("n2", "n3")


@pytest.mark.remedy("choose the right ones")
def test_one_of_two_initial_files_is_chosen(site):
    site.build()
    site.edit(DRAFTS, "n2")
    site.start("n1", "n2", "n3")
    site.reports()
    site.edit(DRAFTS)
    site.kvnode("apply")


@pytest.mark.remedy("reject each other")
def test_a_file_with_another_type_is_corrected(site):
    site.build()
    site.edit('[stores.likes]\ntype = "counter"', "n2")
    site.start("n1", "n2", "n3")
    site.reports()
    site.edit("")
    site.restart("n2")


@pytest.mark.remedy("has edits that need a restart`", "restart one node at a time", "the limits of")
def test_limits_take_effect_with_a_rolling_restart(site):
    site.up()
    site.edit(LIMITS, "n2")
    site.reports("restart one node at a time")
    site.restart("n2")
    site.reports("the limits of")
    site.edit(LIMITS)
    site.restart("n1", "n3")


@pytest.mark.remedy("in effect: reload", "the users of")
def test_users_take_effect_with_a_reload(site):
    site.up()
    edited = replace(site.world.config, users={"ann": UserConfig()})
    site.edit(edited, "n2")
    site.reports("in effect: reload")
    site.do(site["n2"].node.reload, edited)
    site.reports("the users of")
    for name in ("n1", "n3"):
        site.edit(edited, name)
        site.do(site[name].node.reload, edited)


@pytest.mark.remedy("look alike, but")
def test_zones_are_spelled_the_same(site):
    site.up(zones="aAb")
    site.reports()
    site.edit(site.config(zones="aab"))
    site.kvnode("apply")


@pytest.mark.remedy("raise its limit on open files")
def test_the_limit_on_open_files_is_raised(site, monkeypatch):
    def restart_with(files):
        monkeypatch.setattr(fd_limits, "raise_limit", lambda needed: min(files, needed))
        site.edit(replace(site.world.config, limits=fd_limits.fit_limits(site.world.config.limits, 3)), "n2")
        site.restart("n2")

    site.up()
    restart_with(100)
    for _ in range(8):
        site.connect()
    restart_with(int(site.reports().split("open files to the ")[1].split()[0].replace(",", "")))


@pytest.mark.remedy("is full and refuses writes", "delete keys", "raise bytes_max", "`StoreFull`")
@pytest.mark.parametrize("remedy", ["delete keys", "raise bytes_max"])
def test_a_full_store_takes_writes_again(site, remedy):
    site.up(cache(100_000, "refuse"))
    store = site.kv.store("cache")
    fill(site)
    site.fails(store.put("more", bytes(10_000)), "`StoreFull`")
    site.reports("is full and refuses writes", remedy)
    if remedy == "delete keys":
        site.run(store.delete_prefix("k"))
    else:
        site.edit(cache('"1 MiB"', "refuse"))
        site.kvnode("apply")
    site.wait(2)
    site.run(store.put("more", bytes(10_000)))


@pytest.mark.remedy("start the nodes that are down")
def test_a_store_evicts_again_with_a_quorum(site):
    site.up(cache(500_000) + "\nw = 1")  # a default write would fail, and could not overfill the store
    site.stop("n2", "n3")
    fill(site, 80)
    site.reports()
    site.start("n2", "n3")


@pytest.mark.remedy("when it got a budget of", "Keys disappear")
def test_a_budget_gets_its_missing_unit(site):
    site.up(cache('"1 MiB"'))
    fill(site)
    site.edit(cache(20_000))
    site.kvnode("apply")
    site.reports("when it got a budget of")
    site.until(lambda: site.run(site.kv.store("cache").count()), lambda count: count < 30)
    assert "evict" in site.kvnode("usage")
    site.edit(cache('"20000 KiB"'))
    site.kvnode("apply")
    fill(site)
    assert site.run(site.kv.store("cache").count()) == 30


@pytest.mark.remedy("nothing to change")
def test_a_script_accepts_an_unchanged_file(site):
    site.up()
    assert "nothing to change" in site.kvnode("apply", code=4)
    site.kvnode("apply", "--unchanged-ok")


@pytest.mark.remedy("has changed since the plan was shown")
def test_a_concurrent_change_is_added_to_the_file(site, monkeypatch):
    def meanwhile(runner):
        site.edit(cache(100_000), "n1")
        site.do(site["n1"].node.reload, site["n1"].config)
        site.wait(2)

    site.up()
    site.file.write_text(site.config(DRAFTS).to_toml())
    with monkeypatch.context() as patch:
        patch.setattr(ApplyRunner, "_confirm", meanwhile)
        assert "has changed since the plan was shown" in site.kvnode("apply", code=4)
    site.edit(f"{site.kvnode('stores', '--toml')}\n{DRAFTS}")
    site.kvnode("apply")
    assert {"cache", "drafts"} <= set(site["n2"].node.view.stores)


@pytest.mark.remedy("has no address of that cluster")
def test_the_file_of_another_cluster_is_applied_only_on_request(site, monkeypatch):
    def run(line, code):
        result = CliRunner().invoke(cli, line, input="y\n", catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output

    site.up()
    own = site.config(DRAFTS)
    site.file.write_text(own.to_toml().replace("port = 740", "port = 750"))
    monkeypatch.chdir(site.file.parent)
    monkeypatch.setenv("KVNODE_URL", "kvnode://h1.invalid:7401")
    assert "warning: KVNODE_URL selects cluster 'site' at h1.invalid:7401" in run("plan", 0)
    assert "`kvnode apply --config cluster.toml`" in run("apply --yes", 4)
    assert "--address selects" in run("apply --yes --address h2.invalid:7402", 4)
    assert "drafts" not in site["n1"].node.view.stores
    with monkeypatch.context() as patch:
        patch.setattr(output, "is_terminal", lambda stream: True)
        assert "Change cluster 'site' at h1.invalid:7401?" in run("apply --allow-other-cluster", 0)
    assert "drafts" in site["n1"].node.view.stores
    site.file.write_text(own.to_toml().replace("port = 7401", "port = 7501"))
    run("apply --unchanged-ok", 0)  # the other members' addresses are enough
    site.edit(own)
    site.restart("n1", "n2", "n3")
