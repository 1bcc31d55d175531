"""How `kvnode up` selects its configuration and protects existing data."""

from __future__ import annotations

import errno
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode import config as configuration
from kvnode.config import NodeConfig, StoreConfig
from kvnode.local import plan
from kvnode.local.replication import Replication
from kvnode.local.statefile import LocalError
from kvnode.server.cluster.view import initial_epoch
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.tools.cli.init import init


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def file(path: Path, nodes: int, port: int = 9001) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text(configuration.local(nodes, "data", port=port).to_toml())
    return path


def ports(config: configuration.Config) -> list[int]:
    return [node.port for node in config.nodes]


def test_without_a_file_three_nodes_are_planned_in_the_current_directory(tmp_path: Path) -> None:
    config = plan.make()
    assert ports(config) == [7401, 7402, 7403]
    assert config.data_dir == tmp_path / ".kvnode"
    assert list(tmp_path.iterdir()) == []


def test_an_explicit_file_overrides_the_one_in_the_current_directory(tmp_path: Path) -> None:
    file(Path("cluster.toml"), 3)
    assert ports(plan.make(file(tmp_path / "other.toml", 3, 9101))) == [9101, 9102, 9103]
    assert ports(plan.make()) == [9001, 9002, 9003]


def test_a_data_directory_keeps_its_previous_configuration(tmp_path: Path) -> None:
    file(Path("cluster.toml"), 3)
    file(tmp_path / "old" / "cluster.toml", 5, 9201)
    config = plan.make(data_dir=tmp_path / "old")
    assert len(config.nodes) == 5
    assert config.data_dir == tmp_path / "old"


def test_resizing_keeps_the_first_nodes_or_appends_new_ones() -> None:
    three = configuration.local(3).nodes
    assert plan.resized(three, 2) == three[:2]
    five = plan.resized(three, 5)
    assert five[:3] == three
    assert [(node.id, node.port) for node in five[3:]] == [("n4", 7404), ("n5", 7405)]


def test_added_nodes_avoid_names_that_are_taken() -> None:
    nodes = (NodeConfig("n2", "127.0.0.1", 9000), NodeConfig("n1", "127.0.0.1", 8000))
    assert [(node.id, node.port) for node in plan.resized(nodes, 4)[2:]] == [("n3", 9001), ("n4", 9002)]


@pytest.mark.parametrize(("cores", "nodes", "partitions"), [(2, 3, 256), (3, 3, 256), (16, 16, 1024)])
def test_auto_plans_one_node_per_core_and_at_least_three(
    cores: int, nodes: int, partitions: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plan, "cores", lambda: cores)
    config = plan.make(nodes=plan.AUTO)
    assert (ports(config), config.partitions) == (list(range(7401, 7401 + nodes)), partitions)


def test_auto_never_removes_nodes_or_resizes_an_existing_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """R39: the membership of a cluster with data is fixed, even if the number of cores changes."""
    monkeypatch.setattr(plan, "cores", lambda: 4)
    assert len(plan.make(file(Path("five.toml"), 5), nodes=plan.AUTO).nodes) == 5
    served(configuration.local(3, "data"))
    assert len(plan.make(file(Path("cluster.toml"), 3), nodes=plan.AUTO).nodes) == 3


def test_a_container_cpu_quota_limits_the_core_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "CPU_QUOTA", tmp_path / "cpu.max")
    of_machine = plan.cores()
    for quota, cores in (("max 100000", of_machine), ("150000 100000", 1), ("50000 100000", 1)):
        plan.CPU_QUOTA.write_text(quota + "\n")
        assert plan.cores() == cores


def sizes(config: configuration.Config) -> set[tuple[int, int | str, int]]:
    return {(store.replicas, store.w, store.r) for store in config.stores.values()}


@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize(
    ("nodes", "given", "expected"),
    [(1, (), (1, "majority", "majority")), (2, (None, 2), (2, 2, 1)), (5, (5, 3, 4), (5, 3, 4))],
)
def test_options_choose_n_w_and_r_at_every_start(
    has_file: bool, nodes: int, given: tuple[int, ...], expected: tuple[int, ...], caplog: pytest.LogCaptureFixture
) -> None:
    if has_file:
        file(Path("cluster.toml"), 3)
    config = plan.make(nodes=nodes, replication=Replication(*given))
    assert (len(config.nodes), sizes(config)) == (nodes, {expected})
    served(config)
    assert plan.make(nodes=nodes, replication=Replication(*given)) == config
    assert not caplog.text
    assert plan.make() == config


@pytest.mark.parametrize(
    ("given", "message"),
    [((3,), "replicas = 3 is more than the 2 nodes"), ((2, 3), "w = 3 is more than replicas = 2"), ((0,), "1 to 7")],
)
def test_impossible_options_are_rejected(given: tuple[int, ...], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        plan.make(nodes=2, replication=Replication(*given))


def test_options_change_w_and_r_of_a_stored_cluster_but_not_n() -> None:
    served(plan.make())
    assert sizes(plan.make(replication=Replication(3, 2, 2))) == {(3, 2, 2)}
    with pytest.raises(LocalError, match="has 3 replicas, not 2"):
        plan.make(replication=Replication(2, 2, 2))


@pytest.mark.parametrize(("nodes", "expected"), [(3, (3, 3, 3)), (5, (3, "majority", "majority"))])
def test_an_edit_of_n_w_and_r_applies_entirely_or_not_at_all(
    nodes: int, expected: tuple[int, ...], caplog: pytest.LogCaptureFixture
) -> None:
    served(plan.make())
    run_init("my file", f"--replicas={nodes}", "-w3", "-r3")
    assert sizes(plan.make(Path("my file"))) == {expected}
    assert ("Starting the stored cluster" in caplog.text) == (nodes == 5)


@pytest.mark.parametrize(
    ("options", "name", "zone"),
    [
        ("", "n1", "a"),
        ("--nodes 3", "127.0.0.1-1", "127.0.0.1"),
        ("--nodes auto --full", "127.0.0.1-1", "127.0.0.1"),
        ("--nodes 2", "n1", "a"),
        ("--nodes 5 --replicas 5", "n1", "a"),
    ],
)
def test_init_keeps_the_released_node_names(options: str, name: str, zone: str) -> None:
    run_init(*options.split())
    first = configuration.load(plan.DEFAULT_CONFIG).nodes[0]
    assert (first.id, first.zone) == (name, zone)


def run_init(*arguments: str) -> None:
    given = init.make_context("init", list(arguments)).params
    init.callback(**{key: value for key, value in given.items() if not key.startswith("log_")})


def served(config: configuration.Config) -> None:
    """Create what an older `kvnode up` leaves behind: the cluster file, and a node directory without a saved ring."""
    name = config.nodes[0].id
    directory = DataDirectory.open(
        config.data_dir / name, cluster=config.cluster_name, node=name, random_bits=lambda bits: bits, volatile=False
    )
    directory.mark_bound()
    directory.close()
    (config.data_dir / "cluster.toml").write_text(config.to_toml())


@pytest.mark.parametrize(
    "change",
    [
        {"partitions": 128},
        {"nodes": configuration.local(4).nodes},
        {"stores": {"default": StoreConfig(replicas=1)}},
        {"stores": {"default": StoreConfig(q1=3, q2=1)}},
    ],
)
def test_existing_data_fixes_the_nodes_partitions_and_replica_counts(
    tmp_path: Path, change: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    """R26, R27. This holds even if only the cluster file of the last start records them."""
    before = configuration.local(3, tmp_path / "data")
    served(before)
    (tmp_path / "new.toml").write_text(replace(before, **change).to_toml())  # type: ignore[arg-type]
    planned = plan.make(tmp_path / "new.toml")
    assert initial_epoch(planned) == initial_epoch(before)
    assert "the ring" in caplog.text


def test_a_data_directory_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    before = configuration.local(3, tmp_path / "data")
    served(before)
    (tmp_path / "new.toml").write_text(replace(before, cluster_name="other").to_toml())
    with pytest.raises(LocalError, match='belongs to the cluster "local", not to "other"'):
        plan.make(tmp_path / "new.toml")


def test_an_existing_cluster_grows_only_through_join(tmp_path: Path) -> None:
    """R39."""
    served(configuration.local(3, tmp_path / "data"))
    with pytest.raises(LocalError, match=r"has 3 nodes, not 5: .* resize it with `kvnode join NODE`"):
        plan.make(data_dir=tmp_path / "data", nodes=5)


def test_the_directory_of_a_node_that_has_left_is_kept_under_another_name(tmp_path: Path) -> None:
    assert plan.retire_directory(tmp_path / "n1") is None
    for number in (1, 2):
        (tmp_path / "n1").mkdir()
        (tmp_path / "n1" / "identity.json").write_text(str(number))
        assert plan.retire_directory(tmp_path / "n1") == tmp_path / f"n1.left-{number}"
    (tmp_path / "logs").mkdir()
    assert plan.retire_directory(tmp_path / "logs") is None


def test_a_new_node_gets_its_own_zone_the_smallest_or_that_of_the_replaced_node() -> None:
    three = configuration.local(3)
    four = plan.with_node(three, "n4")
    assert (four.nodes[:3], four.nodes[3].id, four.nodes[3].zone) == (three.nodes, "n4", "zone4")
    assert plan.with_node(three, "n4", "n2").nodes[3].zone == "zone2"
    shared = replace(
        three, nodes=tuple(replace(node, zone=zone) for node, zone in zip(three.nodes, "aab", strict=True))
    )
    assert plan.with_node(shared, "n4").nodes[3].zone == "b"
    for name, message in (("n3", 'two .* have the id "n3"'), ("a b", "is not a valid name")):
        with pytest.raises(ConfigError, match=message):
            plan.with_node(three, name)


def test_ports_may_change_between_starts(tmp_path: Path) -> None:
    served(configuration.local(3, tmp_path / "data"))
    (tmp_path / "new.toml").write_text(configuration.local(3, tmp_path / "data", port=9301).to_toml())
    assert ports(plan.make(tmp_path / "new.toml")) == [9301, 9302, 9303]


def test_an_address_of_another_machine_is_rejected() -> None:
    config = configuration.local(1)
    config = replace(config, nodes=(replace(config.nodes[0], host="192.0.2.1"),))
    with pytest.raises(LocalError, match=r"192\.0\.2\.1:7401 of node n1 is not an address of this machine"):
        plan.check_addresses(config)


def test_a_port_in_use_is_reported_with_its_node_and_nothing_is_created(tmp_path: Path) -> None:
    config = plan.make(None, tmp_path / "data", 2)
    config = plan.on_free_ports(config)
    taken = config.nodes[1]
    message = f"port in use: {taken.address} of node n2"
    with socket.create_server((taken.host, taken.port)), pytest.raises(LocalError, match=message):
        plan.prepare(config)
    assert not config.data_dir.exists()
    plan.prepare(config)
    assert (config.data_dir / "logs").is_dir()


def test_an_exposed_gateway_without_a_token_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = plan.on_free_ports(plan.make(None, tmp_path / "data", 1))
    config = replace(config, gateway=replace(config.gateway, host="0.0.0.0"))
    monkeypatch.delenv(configuration.TOKEN_VARIABLE, raising=False)
    with pytest.raises(ConfigError, match="is reachable from other machines"):
        plan.prepare(config, with_gateway=True)
    assert not config.data_dir.exists()
    monkeypatch.setenv(configuration.TOKEN_VARIABLE, "secret")
    plan.prepare(config, with_gateway=True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("full", [(), ("--full",)])
@pytest.mark.parametrize(("nodes", "given"), [(1, ()), (3, (3, 2, 2)), (5, (5, 3, 3)), (9, (2, 2))])
def test_up_init_up_keeps_the_cluster(nodes, given, full, caplog, capsys) -> None:
    started = plan.make(nodes=nodes, replication=Replication(*given), stores=["redis-store", "sets"])
    assert (started.stores["redis-store"].w, started.stores["sets"].type) == (started.stores["default"].w, "set")
    served(started)
    assert plan.make() == started
    run_init(*full)
    assert capsys.readouterr().out == "cluster.toml describes the cluster in .kvnode\n"
    assert (plan.make(), caplog.text) == (started, "")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", ["", "--nodes 3", "--nodes 5 --replicas 3"])
@pytest.mark.parametrize(("second", "count"), [("--nodes 6", 6), ("--replicas 7", 7), ("--nodes 2", 2)])
def test_init_resizes_the_cluster_of_its_folder(first: str, second: str, count: int) -> None:
    run_init(*first.split())
    served(started := plan.make(replication=Replication(w=2)))
    plan.DEFAULT_CONFIG.unlink()
    run_init(*second.split())
    file = configuration.load(plan.DEFAULT_CONFIG)
    assert (len(file.nodes), file.partitions, file.stores["default"].w) == (count, started.partitions, 2)
    assert file.nodes[: len(started.nodes)] == started.nodes[:count]


def test_init_names_the_settings_of_an_earlier_file_that_it_omits(capsys) -> None:
    run_init()
    edits = "[stores.cache]\nttl = 60\n[gateway]\nhttp_port = 3600\n"
    plan.DEFAULT_CONFIG.write_text(text := plan.DEFAULT_CONFIG.read_text() + edits)
    served(plan.make())
    run_init("again.toml")
    assert Path("again.toml").read_text() + edits == text
    printed = capsys.readouterr().out
    assert "[stores.cache] is removed" in printed
    assert "[gateway] http_port has its default" in printed


def test_an_invalid_store_is_refused_also_for_a_stored_cluster() -> None:
    served(plan.make())
    with pytest.raises(ConfigError, match="a store name must be"):
        plan.make(stores=[""])


@pytest.mark.parametrize("table", ["[stores.orders]\nttl = 60\n", '[stores."a.b#c"]\nw = 1\n'])
def test_a_script_may_run_init_and_append_its_store_again(table: str) -> None:
    def provision() -> configuration.Config:
        plan.DEFAULT_CONFIG.unlink(missing_ok=True)
        run_init()
        plan.DEFAULT_CONFIG.write_text(plan.DEFAULT_CONFIG.read_text() + table)
        return plan.make()

    served(first := provision())
    assert provision() == first


def test_a_port_is_not_given_out_again_while_nothing_listens_on_it(monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = plan.free_ports(1)
    monkeypatch.setattr(plan, "FREE_PORTS", range(port, port + 1))
    monkeypatch.setattr(plan, "_claims", {})  # as in another process
    with pytest.raises(LocalError, match="cannot find 1 free ports"):
        plan.free_ports(1)


def test_reservations_are_bounded_and_that_of_a_running_node_lasts_longest() -> None:
    (running,) = plan.free_ports(1)
    with socket.create_server(("127.0.0.1", running)):
        assert len(set(plan.free_ports(2 * plan.CLAIMS_MAX))) == 2 * plan.CLAIMS_MAX
    assert running in plan._claims
    assert len(plan._claims) == plan.CLAIMS_MAX


def test_releasing_a_reservation_does_not_occupy_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its node may be starting at that moment, or a test may expect a refused connection."""
    reserved, listened = plan.free_ports(plan.CLAIMS_MAX), []
    monkeypatch.setattr(socket.socket, "listen", lambda self, _: listened.append(self.getsockname()[1]))
    (new,) = plan.free_ports(1)
    assert set(listened) & set(reserved) <= {new}


def test_a_lack_of_file_descriptors_is_not_blamed_on_the_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(host: str, port: int) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(plan, "listen_once", fail)
    with pytest.raises(LocalError, match="Too many open files"):
        plan.free_ports(1)
