"""The advice that needs real processes, directories or certificates."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import socket
import time
from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from support.real_clusters import confirmed, kvnode
from support.skips import needs_rocksdb

import kvclient
import kvclient.sync
from kvnode import config as configuration
from kvnode.config import Rule, SecurityConfig, UserConfig, store_tables
from kvnode.local import daemon, plan, statefile
from kvnode.server.security import certificates
from kvnode.server.storage import data_dir
from kvnode.tools.admin import store_settings
from kvnode.tools.cli.app import cli
from kvnode.tools.cli.apply import ApplyRunner

pytestmark = pytest.mark.slow


class Project:
    """A folder with a cluster file. Commands that succeed run in this process, which saves their start-up time."""

    def __init__(self, folder):
        self.file, self.data = folder / "cluster.toml", folder / "data"

    def create(self, nodes, **changes):
        self.config = plan.on_free_ports(configuration.local(nodes, self.data))
        self.edit(**changes)

    def edit(self, **changes):
        self.config = replace(self.config, **changes)
        self.file.write_text(self.config.to_toml())

    def run(self, *arguments, code=0):
        with patch.dict(os.environ):  # commands put their credentials there
            result = CliRunner().invoke(
                cli, [*confirmed(arguments), "--config", str(self.file)], catch_exceptions=False
            )
        assert code in (None, result.exit_code), result.output
        return result.output

    def refusal(self, *arguments):
        done = kvnode(*arguments, "--config", str(self.file))
        assert done.returncode
        return done.stdout + done.stderr

    def up(self, *options):
        return self.run("up", "--detach", "--no-gateway", *options)

    def reports(self, quote):
        """Wait for a line of `status` that has `quote`, and return the commands that it names."""
        for _ in range(300):
            text = self.run("status", code=None)
            for line in text.splitlines():
                if quote in line:
                    return [command.split() for command in re.findall(r"`kvnode (.*?)`", line)]
            time.sleep(0.1)
        raise AssertionError(text)

    def follow(self, quote):
        self.run(*self.reports(quote)[0])
        self.reports("all is well")


@pytest.fixture
def project(tmp_path):
    made = Project(tmp_path)
    yield made
    with suppress(statefile.LocalError):
        daemon.stop(made.data)


@pytest.mark.remedy("is paused: resume", "is down: check its log", "the gateway is", "`kvnode heal` removes")
def test_the_commands_that_status_names_end_each_local_fault(project):
    project.create(2)
    project.reports("no node is running here")
    project.run("up", "--detach", "--proxied")
    for fault, quote in [
        ("pause n2", "n2 is paused"),
        ("kill n2", "n2 is down"),
        ("kill gateway", "the gateway is"),
        ("partition n1/n2", "cannot reach each other"),
    ]:
        project.run(*fault.split())
        project.follow(quote)


def test_a_rejected_clone_stays_out_while_its_original_is_down_unless_it_is_meant_to_move(project, tmp_path):
    """R188"""
    project.create(2)
    project.up()
    project.reports("all is well")
    (tmp_path / "clone").mkdir()
    clone = Project(tmp_path / "clone")
    clone.create(2)
    clone.edit(nodes=(project.config.nodes[0], clone.config.nodes[1]))
    project.run("pause", "n2")
    for name in ("certs", "n2"):
        shutil.copytree(project.data / name, clone.data / name)
    project.run("resume", "n2")
    assert "is still running" in clone.refusal("node", "n2")
    project.run("kill", "n2")
    os.unlink(re.search(r"delete the file (.*)", clone.refusal("node", "n2"))[1])
    arguments = {"cluster": clone.config.cluster_name, "node": "n2", "random_bits": int, "volatile": False}
    data_dir.DataDirectory.open(clone.data / "n2", **arguments).close()


@pytest.mark.remedy("cannot rejoin empty", "is damaged", "too few nodes are left to rebuild it")
def test_one_damaged_disk_is_rebuilt_and_two_outdated_ones_are_salvaged(project, tmp_path):
    project.create(3)
    project.up()
    project.run("put", "k", "1", "-w", "3")
    project.run("kill", "n2")
    shutil.rmtree(project.data / "n2/rows")
    assert "cannot rejoin empty" in project.refusal("node", "n2")
    (project.data / "n2/identity.json").write_text("{")
    assert "is damaged" in project.refusal("node", "n2")
    (project.data / "n2").rename(tmp_path / "aside")
    project.run("replace", "n2")
    project.reports("all is well")

    for name in ("n1", "n2"):
        project.run("kill", name)
        shutil.copytree(project.data / name, tmp_path / name)
        project.run("restart", name)
        project.reports("all is well")  # n3 has seen the new process
        project.run("put", name, "2", "-w", "3")
    # A node exits at its first rejection, and only the rejecting peer knows why. That must be n3, which stays up.
    project.run("kill", "n1", "n2")
    for name in ("n1", "n2"):
        shutil.rmtree(project.data / name)
        (tmp_path / name).rename(project.data / name)
        assert "`kvnode salvage`" in project.refusal("node", name)
    assert project.reports("too few nodes are left") == [["salvage"]]
    project.run("down")
    old, backup = project.data.rename(tmp_path / "old"), str(tmp_path / "salvaged.gz")
    assert kvnode("salvage", *map(str, old.glob("n?")), "--output", backup).returncode == 5
    project.up("--restore", backup)
    project.reports("all is well")
    assert [project.run("get", key) for key in ("k", "n1", "n2")] == ["1\n", "2\n", "2\n"]


@pytest.mark.remedy("the machine was restarted while", "needs a new data directory", "was interrupted")
def test_a_node_starts_after_a_power_loss_and_after_a_restore_that_failed_twice(project, tmp_path):
    def check_serves():
        project.reports("all is well")
        assert project.run("get", "k") == "1\n"

    project.create(1)
    path, name, backup = project.data / "n1", project.config.cluster_name, str(tmp_path / "backup.gz")
    project.up()
    project.run("put", "k", "1")
    project.run("backup", backup)
    project.run("down")

    data_dir.DataDirectory.open(path, cluster=name, node="n1", random_bits=int, volatile=True, boot_id="old").close()
    assert "the machine was restarted while" in project.refusal("node", "n1")
    project.up("--accept-data-loss")
    check_serves()
    project.run("down")

    with pytest.raises(data_dir.StorageError, match="needs a new data directory"):
        project.up("--restore", backup)
    path.rename(tmp_path / "aside")
    with patch.object(data_dir.DataDirectory, "finish_restore", side_effect=SystemExit(1)):
        project.run("up", "--detach", "--no-gateway", "--restore", backup, code=1)
    assert "was interrupted" in project.refusal("node", "n1")
    project.up("--restore", backup)
    check_serves()


@pytest.mark.remedy(
    "port in use", "without a supervisor", "no cluster is running in", "belongs to the cluster",
    "but this version reads up to", "does not resolve", "belongs to another event loop",
)  # fmt: skip
def test_obstacles_to_a_start_and_a_connection_are_removed(project, tmp_path):
    project.create(1)
    node, name = project.config.nodes[0], project.config.cluster_name
    with socket.create_server((node.host, node.port)), pytest.raises(statefile.LocalError, match="port in use"):
        project.up()
    project.up()
    project.run("put", "k", "1")
    assert "no cluster is running in" in kvnode("down", "--data-dir", str(tmp_path / "other")).stderr

    state = statefile.running(project.data)
    project.run("pause", "n1")  # so that it cannot notice the end of its supervisor
    os.kill(state.pid, signal.SIGKILL)
    assert "without a supervisor" in project.refusal("up", "--detach")
    assert kvnode("down", "--data-dir", str(project.data)).returncode == 0

    project.edit(cluster_name="renamed")
    with pytest.raises(statefile.LocalError, match="belongs to the cluster"):
        project.up()
    project.edit(cluster_name=name)

    older_release = patch.object(data_dir, "FORMAT", data_dir.FORMAT - 1)
    with older_release, pytest.raises(data_dir.StorageError, match="this version reads up to"):
        data_dir.read_identity(project.data / "n1")
    project.up()
    project.reports("all is well")

    async def connect(address):
        return await kvclient.connect(address).once()

    async def read(kv):
        return (await kv.get("k")).value

    unknown = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    with patch("socket.getaddrinfo", side_effect=unknown), pytest.raises(kvclient.NotConnected, match="not resolve"):
        asyncio.run(connect(f"mistyped.invalid:{node.port}"))
    with asyncio.Runner() as runner:
        kv = runner.run(connect(node.address))
        with pytest.raises(kvclient.InvalidRequest, match="belongs to another event loop"):
            asyncio.run(read(kv))
        assert runner.run(read(kv)) == 1
        runner.run(kv.close())


@pytest.mark.remedy(
    "any client that reaches", "a restart of the whole cluster", "than those in effect: run", "`AccessDenied`",
    "requires TLS", "the certificate of",
)  # fmt: skip
def test_an_open_cluster_is_secured(project):
    project.create(1, security=SecurityConfig(clients="open"))
    project.up()
    (certs,) = project.reports("any client that reaches")
    admin = UserConfig(may=(Rule(do="admin"),))
    users = {"admin": admin, "ann": UserConfig(may=(Rule(do="read", store="default"),))}
    project.edit(security=SecurityConfig(clients="users"), users=users)
    project.run(*certs)
    assert [words[0] for words in project.reports("need a restart")] == ["down", "up"]
    project.run("down")
    project.up()
    project.reports("all is well")

    address, (cert, key) = project.config.nodes[0].address, map(str, project.config.pair("ann"))
    with pytest.raises(kvclient.InvalidRequest, match="requires TLS"):
        kvclient.sync.connect(address, cert=cert, key=key)
    with kvclient.sync.connect(address, cert=cert, key=key, ca=str(project.config.ca)) as kv:
        with pytest.raises(kvclient.AccessDenied):
            kv.put("k", 1)
        project.edit(users={**users, "ann": UserConfig(may=(Rule(do="write", store="default"),))})
        project.follow("has other users")
        kv.put("k", 1)
    with patch.dict(os.environ, KVNODE_CERT=cert, KVNODE_KEY=key):
        project.reports("unknown, except to an administrator")

    project.config.pair("n1")[0].unlink()
    certificates.make(project.config, days=0.01)
    project.run("reload")
    project.run(*project.reports("the certificate of n1 expires")[0])
    project.run("reload")  # instead of waiting a minute
    project.reports("all is well")


@pytest.mark.remedy(
    "a node cannot be renamed", "cannot change from", "settings that are not in effect", "omits members",
    "data_dir is not in effect",
)  # fmt: skip
def test_each_command_names_the_edits_that_it_has_not_applied(project):
    project.create(2, stores={"default": configuration.StoreConfig(replicas=1)})
    project.up()
    before, (n1, n2) = project.config, project.config.nodes

    project.edit(nodes=(replace(n1, id="db1"), n2), partitions=64)
    assert "a node cannot be renamed (n1 -> db1)" in project.run("apply", "--yes", code=4)
    project.reports("partitions cannot change from 256 to 64")
    assert "db1, n1" not in project.run("status")

    stores = {"default": replace(before.stores["default"], ttl_s=60)}
    project.edit(nodes=(n1,), partitions=before.partitions, stores=stores, undeclared_stores="refuse")
    output = project.run("restart", "n2")
    assert "ttl: 0 -> 60): run `kvnode apply" in output
    assert "omits members (n2)" in output
    project.edit(nodes=before.nodes)
    for command in (["apply", "--yes"], ["reload"]):
        assert "([cluster] undeclared_stores): run `kvnode down" in project.run(*command).splitlines()[-1]
    project.edit(undeclared_stores="allow", data_dir=before.data_dir.with_name("elsewhere"))
    assert "data_dir is not in effect" in project.run("apply", "--yes", code=4)
    project.edit(data_dir=before.data_dir)
    project.reports("all is well")


def test_an_edited_data_dir_is_named_until_the_data_has_followed(project):
    project.create(1)
    assert "new, empty cluster" in project.up()
    project.run("put", "tea", "4", "--timeout=60")
    old, new = project.data, project.data.with_name("state")
    project.edit(data_dir=new)
    (down,) = project.reports("data_dir is not in effect")
    assert "all is well" not in project.run("status")
    project.run(*down)
    project.data = new
    assert f"the earlier data is still in {old}" in project.up()
    project.run("down")
    shutil.rmtree(new)
    old.rename(new)
    assert "empty" not in project.up()
    assert project.run("get", "tea", "--timeout=60") == "4\n"


@needs_rocksdb
def test_a_rebuild_takes_the_engine_from_the_file_and_names_the_remaining_nodes(project):
    project.create(3, partitions=4, storage_engine="rocksdb")
    project.up()
    assert not re.search("zone|cluster file", project.run("status", "--wait=60"))
    project.edit(storage_engine="sqlite")
    project.run("kill", "n1")
    shutil.rmtree(project.data / "n1")
    assert '"sqlite" is not in effect on n2, n3;' in project.run("replace", "n1", "--yes")
    assert "need a restart" not in project.run("status", code=None)


@pytest.mark.remedy("If the file is outdated instead")
def test_a_start_reports_the_settings_of_the_nodes_if_its_file_is_outdated(project):
    """R122"""
    project.create(2, stores={"default": configuration.StoreConfig(replicas=2, w=2)})
    project.up()
    project.run("status", "--wait=60")
    tables = store_tables.to_tables({"default": configuration.StoreConfig(w=1)})
    addresses = [(node.host, node.port) for node in project.config.nodes]
    assert not asyncio.run(store_settings.replace(addresses, "local", tables, dry_run=False)).refused
    project.run("down")
    output = project.up()
    assert "N=2, W=1, R=1" in output
    assert "not in effect ([stores.default] w: 1 -> 2)" in output
    (_, show) = project.reports("If the file is outdated instead")
    project.file.write_text(replace(project.config, stores={}).to_toml() + project.run(*show))
    assert "not in effect" not in project.run("reload")
    project.reports("all is well")


def test_apply_hands_the_nodes_no_edit_that_it_has_not_shown(project):
    """R155"""

    def set_ttl(ttl_s):
        project.edit(stores={"default": configuration.StoreConfig(replicas=1, ttl_s=ttl_s)})

    project.create(1)
    set_ttl(0)
    project.up()
    set_ttl(3600)
    with patch.object(ApplyRunner, "_confirm", lambda _: set_ttl(1)):
        project.run("apply")
    assert "ttl: 3600 -> 1): run `kvnode apply" in project.run("status")


@pytest.mark.remedy("has a certificate that expires")
def test_a_users_certificate_is_reported_until_its_last_connection_is_replaced(project):
    def connect(name):
        cert, key = project.config.pair(name)
        return kvclient.sync.connect(project.config.nodes[0].address, ca=project.config.ca, cert=cert, key=key)

    reader = UserConfig(may=(Rule(do="read", store="default"),))
    users = {"admin": UserConfig(may=(Rule(do="admin"),)), "ann": reader}
    project.create(1, security=SecurityConfig(clients="users"), users=users)
    project.run("certs")
    project.edit(users={**users, "shop": reader})
    project.run("certs", "--days", "1")
    project.up()
    connect("shop").close()
    renew = project.reports("user shop has a certificate")[0]
    with connect("shop"), connect("ann") as other:
        status = other.status()["n1"]
        assert status["certificate_ends_s"] <= time.time() + 86_400
        assert "user_certificate_days" not in status
        project.run(*renew)
        connect("shop").close()
        project.reports("user shop has a certificate")
    project.reports("all is well")


@pytest.mark.remedy("the cluster's date is")
def test_a_backup_leads_back_from_a_wrong_date(project, tmp_path):
    project.create(1)
    address, backup = project.config.nodes[0].address, str(tmp_path / "backup.jsonl.gz")
    with patch.dict(os.environ, KVNODE_CLOCK_OFFSET_MS=str(365 * 86_400_000)):
        project.up()
    with kvclient.sync.connect(address) as kv, kv.lock("leader", ttl=60) as old:
        kv.put("lasting", 1)
        kv.put("expiring", 2, ttl=3600)
    project.run("down")
    project.up()
    save, restore = project.reports("the cluster's date is")
    project.run(*save, backup)
    project.run("down")
    project.data.rename(tmp_path / "old")
    project.up()
    project.run(*restore, backup)
    project.reports("all is well")
    with kvclient.sync.connect(address) as kv, kv.lock("leader", ttl=60) as new:
        assert [kv.get(key).value for key in ("lasting", "expiring")] == [1, 2]
        assert kv.put("lasting", 3, ttl=100).expires_at.timestamp() < time.time() + 3600
        assert new.token > old.token


@pytest.mark.remedy("so its settings are unknown")
def test_status_names_the_frozen_node_that_did_not_answer_a_reload(project):
    project.create(2)
    project.up()
    project.reports("all is well")
    pid = int((project.data / "n2/lock").read_text().split()[0])
    os.kill(pid, signal.SIGSTOP)  # after `pause`, the supervisor would know, and the command would not ask
    try:
        assert "n2 did not answer, so its settings are unknown" in project.run("reload")
        assert "n2" in project.run("status", code=1).splitlines()[0]
    finally:
        os.kill(pid, signal.SIGCONT)
    project.reports("all is well")
