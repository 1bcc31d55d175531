"""A cluster file is loaded completely, or rejected with a message that names the key, its value and what
is expected.
"""

from __future__ import annotations

from dataclasses import fields, replace
from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvclient.net.addressing.addresses import parse_seeds
from kvnode import config
from kvnode.config import Config, GatewayConfig, Limits, StoreConfig
from kvnode.config.schema import table_fields
from kvnode.config.security import Rule, UserConfig

ROOT = Path(__file__).parents[3]
NODE = '[[nodes]]\nid = "{0}"\nhost = "127.0.0.1"\nport = 740{1}\n'
THREE = "".join(NODE.format(f"n{i}", i) for i in (1, 2, 3))
GOOD = f'[cluster]\nname = "c"\n{THREE}'
GOOD_LISTEN = GOOD.replace("port = 7401", 'port = 7401\nlisten = "0.0.0.0"')
OPEN = '[security]\nclients = "open"\n'


def load(folder: Path, text: str) -> Config:
    path = folder / "cluster.toml"
    path.write_text(text, "utf-8")
    return config.load(path)


def refusal(folder: Path, text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load(folder, text)
    message = str(caught.value)
    assert message.startswith(f"{folder / 'cluster.toml'}: ")
    assert caught.value.outcome == "not applied"
    return message.removeprefix(f"{folder / 'cluster.toml'}: ")


def test_sample_file_is_valid() -> None:
    sample = config.load(ROOT / "cluster.toml")
    assert [(n.id, n.address, n.zone) for n in sample.nodes] == [
        ("n1", "127.0.0.1:7401", "a"),
        ("n2", "127.0.0.1:7402", "b"),
        ("n3", "127.0.0.1:7403", "c"),
    ]
    assert sample.limits == Limits()
    assert sample.stores["default"] == StoreConfig()
    assert sample.partitions == 256


def test_allowed_hosts_are_parsed_serialized_and_validated(tmp_path: Path) -> None:
    loaded = load(tmp_path, GOOD + '[gateway]\nallowed_hosts = ["shop.example", "localhost:5173", "[::1]:80"]\n')
    assert loaded.gateway.allowed_hosts == ("shop.example", "localhost:5173", "[::1]:80")
    assert load(tmp_path, loaded.to_toml()) == loaded
    for wrong in ('["*"]', '["http://shop.example"]', '"shop.example"', "[1]", '[""]'):
        with pytest.raises(ConfigError, match="allowed_hosts"):
            load(tmp_path, GOOD + f"[gateway]\nallowed_hosts = {wrong}\n")


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "shop.example", "127.evil.example"])
def test_non_loopback_gateway_requires_a_token_and_defaults_to_tls(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DAPR_API_TOKEN", raising=False)
    with pytest.raises(ConfigError, match="set DAPR_API_TOKEN"):
        GatewayConfig(host=host).token()
    for local in ("127.0.0.1", "127.1.2.3", "::1", "localhost"):
        assert (GatewayConfig(host=local).token(), GatewayConfig(host=local).has_tls) == ("", False)
    monkeypatch.setenv("DAPR_API_TOKEN", "secret")
    assert GatewayConfig(host=host).token() == "secret"
    assert GatewayConfig(host=host).address.startswith("https://")
    assert not GatewayConfig(host=host, tls="off").has_tls


def test_missing_or_empty_token_file_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DAPR_API_TOKEN", raising=False)
    monkeypatch.setenv("DAPR_API_TOKEN_FILE", str(file := tmp_path / "token"))
    with pytest.raises(ConfigError, match="cannot be read"):
        GatewayConfig().token()
    file.write_text("\n")
    with pytest.raises(ConfigError, match="contains no token"):
        GatewayConfig().token()
    file.write_text("secret\n")
    assert GatewayConfig().token() == "secret"


def test_defaults_are_filled_in_and_data_dir_is_relative_to_the_file(tmp_path: Path) -> None:
    loaded = load(tmp_path, GOOD)
    assert loaded.data_dir == tmp_path / ".kvnode"
    assert loaded.stores["default"] == StoreConfig("default", 3, 2, 2, "majority", "majority")
    assert loaded.limits.frame_bytes_max == 4 * 8 * 2**20 + 2**20
    assert loaded.node("n2").port == 7402
    assert loaded.node_index("n3") == 2


def test_every_limit_has_bounds() -> None:
    assert set(table_fields(Limits)) == {item.name for item in fields(Limits)} - {"file_limit"}


def test_store_inherits_from_the_default_store(tmp_path: Path) -> None:
    loaded = load(tmp_path, GOOD + "[stores.default]\nr = 2\n[stores.x]\nw = 3\n")
    assert loaded.stores["x"] == StoreConfig(name="x", r=2, w=3)


def test_store_quorums_default_to_a_majority_of_its_own_replicas(tmp_path: Path) -> None:
    loaded = load(tmp_path, GOOD + "[stores.x]\nreplicas = 1\n")
    assert (loaded.stores["x"].q1, loaded.stores["x"].q2) == (1, 1)


@pytest.mark.parametrize("nodes", [1, 2, 3, 5, 7])
def test_local_config_round_trips_through_toml(tmp_path: Path, nodes: int) -> None:
    made = config.local(nodes, tmp_path / 'a "b" \\ ü')
    assert load(tmp_path, made.to_toml()) == made
    assert made.stores["default"].replicas == min(3, nodes)


def test_custom_stores_and_limits_round_trip_through_toml(tmp_path: Path) -> None:
    loaded = load(tmp_path, GOOD + '[stores."a b"]\nttl = 5\nmix = "strong-only"\n[limits]\ntimeout_s = 2\n')
    assert load(tmp_path, loaded.to_toml()) == loaded


def test_listen_address_overrides_host_only_for_listening(tmp_path: Path) -> None:
    first, second, *_ = load(tmp_path, OPEN + GOOD.replace("port = 7401", 'port = 7401\nlisten = "0.0.0.0"')).nodes
    assert (first.listens_on, first.address) == ("0.0.0.0", "127.0.0.1:7401")
    assert (second.listens_on, second.address) == ("127.0.0.1", "127.0.0.1:7402")


@pytest.mark.parametrize("nodes", [0, -1, 257])
def test_local_cluster_with_invalid_node_count_is_rejected(nodes: int) -> None:
    with pytest.raises(
        ConfigError, match=f"cannot configure {nodes} nodes starting at port 7401; expected 1 to 256 nodes"
    ):
        config.local(nodes)


USERS = '[security]\nclients = "users"\n[users.admin]\nmay = [{ do = "admin" }]\n'


def test_users_round_trip_through_toml(tmp_path: Path) -> None:
    """S4-S6"""
    rules = '[{ do = "write", store = "orders", prefix = "eu-" }, { do = "read", store = "a b" }]'
    loaded = load(tmp_path, GOOD + USERS + f'[users.shop]\ntoken_sha256 = ["{"0a" * 32}"]\nmay = {rules}\n')
    assert loaded.users["shop"] == UserConfig(("0a" * 32,), (Rule("write", "orders", "eu-"), Rule("read", "a b")))
    assert load(tmp_path, loaded.to_toml()) == loaded


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[users.shop]\nmay = []\n", '[users.shop] has no effect with [security] clients = "local"'),
        ('[security]\nclients = "users"\n', "requires at least one admin user; add [users.admin]"),
        (USERS + '[users."a/b"]\n', '[users."a/b"] is not a valid name'),
        (USERS + '[users.x]\ntoken_sha256 = ["secret"]\n', "`kvnode token x` prints one"),
        (
            USERS + f'[users.x]\ntoken_sha256 = ["{"a" * 64}"]\n[users.y]\ntoken_sha256 = ["{"a" * 64}"]\n',
            "x and y have the",
        ),
        (USERS + f"[users.x]\ntoken_sha256 = {['a' * 64, 'b' * 64, 'c' * 64]}\n", "an array of at most 2 strings"),
        (USERS + '[users.x]\nmay = { do = "read" }\n', "must be an array of rules"),
        (USERS + '[users.x]\nmay = [{ do = "read" }]\n', '[users.x] may: "" is not a valid store name'),
        (USERS + '[users.x]\nmay = [{ do = "read", store = "a\\u0000b" }]\n', "is not a valid store name"),
        (USERS + '[users.x]\nmay = [{ do = "admin", store = "a" }]\n', "remove store and prefix"),
        (USERS + '[users.x]\nmay = [{ do = "write", store = "*" }]\n', 'in all stores with { do = "admin" }'),
        (USERS + '[users.x]\nmay = [{ do = "read", store = "eu-*" }]\n', "write one rule for each store"),
        (USERS + '[users.x]\nmay = [{ do = "read", store = "a", prefix = "eu-*" }]\n', "remove the star"),
        (USERS + '[users.x]\nmay = [{ do = "all" }]\n', 'expected "read" or "write" or "admin"'),
        (USERS + "[users.x]\nmy = []\n", 'did you mean "may"?'),
        (GOOD_LISTEN, '"n1" listen = "0.0.0.0" is reachable from other machines, but [security] clients = "local"'),
    ],
)
def test_unsafe_or_invalid_security_settings_are_rejected(tmp_path: Path, text: str, expected: str) -> None:
    """S4-S6"""
    assert expected in refusal(tmp_path, text if text is GOOD_LISTEN else GOOD + text)


def test_a_rule_may_name_a_declared_store_or_a_prefix_with_a_literal_star(tmp_path: Path) -> None:
    rule = '[users.x]\nmay = [{ do = "read", store = "a*", prefix = "*/" }]\n[stores."a*"]\n'
    assert load(tmp_path, GOOD + USERS + rule).users["x"].may[0].store == "a*"


def test_local_cluster_beyond_the_last_port_is_rejected() -> None:
    with pytest.raises(ConfigError, match="cannot configure 3 nodes starting at port 65534; expected 1 to 2 nodes"):
        config.local(3, port=65534)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[cluster]\nnme = 'c'\n", '[cluster]: unknown key "nme"; did you mean "name"?'),
        ("[clusters]\nname = 'c'\n", 'top level: unknown key "clusters"; did you mean "cluster"?'),
        (GOOD + "[store.x]\n", 'top level: unknown key "store"; did you mean "stores"?'),
        (GOOD + "[stores.x]\ntll = 3\n", '[stores.x]: unknown key "tll"; did you mean "ttl"?'),
        (GOOD.replace("port", "prt"), '[[nodes]] number 1: unknown key "prt"; did you mean "port"?'),
        (
            "[cluster]\nname = 'c'\nzzz = 1\n",
            '[cluster]: unknown key "zzz"; valid keys: name, partitions, data_dir, undeclared_stores, storage_engine',
        ),
    ],
)
def test_unknown_key_is_rejected_with_a_suggestion(tmp_path: Path, text: str, expected: str) -> None:
    assert refusal(tmp_path, text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[cluster]\nname = 3\n", "[cluster] name = 3 (an integer); expected a string of 1 to 64 characters"),
        (
            GOOD + "[stores.default]\nreplicas = '3'\n",
            '[stores.default] replicas = "3" (a string); expected an integer from 1 to 7',
        ),
        (
            GOOD + "[stores.default]\nreplicas = true\n",
            "[stores.default] replicas = true (a boolean); expected an integer from 1 to 7",
        ),
        (
            GOOD + "[limits]\ntimeout_s = '5'\n",
            '[limits] timeout_s = "5" (a string); expected a number from 0.01 to 3600 seconds, or a duration such as'
            ' "30s" or "12h"',
        ),
        (
            GOOD + "[limits]\nscan_page_max = 1.5\n",
            "[limits] scan_page_max = 1.5 (a number); expected an integer from 1 to 100000",
        ),
        ("cluster = 3\n", "[cluster] is 3 (an integer); expected a table"),
        (GOOD + "[stores]\nx = 3\n", "[stores.x] is 3 (an integer); expected a table"),
        ("limits = []\n" + GOOD, "[limits] is [] (an array); expected a table"),
        (
            "[cluster]\nname = 'c'\n[nodes]\nid = 'n1'\n",
            "nodes must be an array of tables; write [[nodes]], with double brackets, before each node",
        ),
        ("nodes = [1]\n[cluster]\nname='c'\n", "[[nodes]] number 1 is 1 (an integer); expected a table"),
    ],
)
def test_wrong_type_is_rejected_with_the_value_and_the_expected_type(tmp_path: Path, text: str, expected: str) -> None:
    assert refusal(tmp_path, text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "[cluster]\nname = ''\n",
            '[cluster] name = "" (a string) is out of bounds; expected a string of 1 to 64 characters',
        ),
        (
            GOOD.replace("7401", "0"),
            "[[nodes]] number 1 port = 0 (an integer) is out of bounds; expected an integer from 1 to 65535",
        ),
        (GOOD.replace("7401", "65536"), "[[nodes]] number 1 port = 65536 (an integer) is out of bounds"),
        (GOOD.replace('"c"', '"c"\npartitions = 0'), "[cluster] partitions = 0 (an integer) is out of bounds"),
        (
            GOOD + "[stores.default]\nreplicas = 8\n",
            "replicas = 8 (an integer) is out of bounds; expected an integer from 1 to 7",
        ),
        (
            GOOD + "[stores.default]\nr = 0\n",
            'r = 0 (an integer) is out of bounds; expected "majority", or an integer from 1 to 7',
        ),
        (
            GOOD + "[stores.default]\nw = -1\n",
            'w = -1 (an integer) is out of bounds; expected "majority", or an integer from 1 to 7',
        ),
        (
            GOOD + "[stores.default]\nttl = -1\n",
            "ttl = -1 (an integer) is out of bounds; expected an integer from 0 to 3153600000 seconds",
        ),
        (GOOD + "[stores.default]\nttl = 99999999999\n", "ttl = 99999999999 (an integer) is out of bounds"),
        (GOOD + "[stores.default]\ngc_grace = 1\n", "gc_grace = 1 (an integer) is out of bounds"),
        (GOOD + "[limits]\ntimeout_s = nan\n", "timeout_s = nan (a number) is out of bounds"),
        (GOOD + "[limits]\ntimeout_s = inf\n", "timeout_s = inf (a number) is out of bounds"),
        (
            GOOD + "[limits]\ntimeout_s = 0\n",
            "timeout_s = 0 (an integer) is out of bounds; expected a number from 0.01 to 3600 seconds",
        ),
        (
            GOOD + "[stores.default]\nconsistency = 'weak'\n",
            '[stores.default] consistency = "weak" (a string) is not one of the choices;'
            ' expected "eventual" or "quorum" or "strong"',
        ),
        (GOOD + "[stores.default]\nconcurrency = ''\n", 'expected "last-write" or "first-write"'),
        (GOOD + "[stores.default]\ndurability = 'none'\n", 'expected "fsync" or "os"'),
        (GOOD + "[stores.default]\nmix = 'yes'\n", 'expected "allow" or "strong-only"'),
        (f"[cluster]\nname = '{'x' * 65}'\n", "is out of bounds; expected a string of 1 to 64 characters"),
    ],
)
def test_out_of_range_value_is_rejected_with_the_bounds(tmp_path: Path, text: str, expected: str) -> None:
    assert expected in refusal(tmp_path, text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            GOOD + "[stores.default]\nq1 = 1\nq2 = 2\n",
            "[stores.default] q1 + q2 = 1 + 2 = 3 <= replicas = 3: quorums that do not intersect can lose a strong"
            " write; q1 + q2 must be at least 4",
        ),
        (
            GOOD + "[stores.default]\nreplicas = 5\n",
            "[stores.default] replicas = 5 is more than the 3 nodes; add nodes or lower replicas",
        ),
        (
            GOOD + "[stores.default]\nr = 4\n",
            "[stores.default] r = 4 is more than replicas = 3; expected 1 to 3",
        ),
        (
            GOOD + "[stores.x]\nreplicas = 1\nw = 2\n",
            "[stores.x] w = 2 is more than replicas = 1; expected 1 to 1",
        ),
        (
            GOOD.replace("n2", "n1"),
            'two [[nodes]] have the id "n1"; node ids must be unique',
        ),
        (
            GOOD.replace("7402", "7401"),
            "n1 and n2 have the same address 127.0.0.1:7401; nodes on one host need different ports",
        ),
        (
            GOOD.replace("7402", "7401").replace('"127.0.0.1"', '"localhost"', 1),
            "n1 and n2 have the same address 127.0.0.1:7401; nodes on one host need different ports",
        ),
        (
            GOOD.replace('"127.0.0.1"', '"127.0.0.1:7401"', 1),
            '[[nodes]] "n1" host = "127.0.0.1:7401" includes a port; remove the port, so that "127.0.0.1" remains, and'
            " set it with the key port",
        ),
        ("[cluster]\nname = 'c'\n", "the file defines 0 nodes; expected 1 to 256 [[nodes]] tables"),
        (
            GOOD.replace('"n1"', '"n 1"'),
            '[[nodes]] id = "n 1" is not a valid name; use letters, digits, ".", "_" and "-"',
        ),
        (
            OPEN + GOOD.replace('"127.0.0.1"', '"a b"', 1),
            '[[nodes]] "n1" host = "a b" contains whitespace; expected a name or address',
        ),
        (
            OPEN + GOOD.replace('"127.0.0.1"', '"0.0.0.0"', 1),
            '[[nodes]] "n1" host = "0.0.0.0" is a wildcard address; set listen = "0.0.0.0", and set host to'
            " the name or address that clients and other nodes connect to",
        ),
        (
            GOOD.replace("port = 7401", ""),
            "[[nodes]] number 1: the key port is missing; expected an integer from 1 to 65535",
        ),
        (THREE, "the [cluster] table, which sets the cluster's name, is missing"),
        (
            "[cluster]\n" + THREE,
            "[cluster]: the key name is missing; expected a string of 1 to 64 characters",
        ),
        (
            GOOD + '[stores.""]\n',
            "[stores.]: a store name must be 1 to 128 bytes of UTF-8 without NUL",
        ),
        (
            GOOD + "[limits]\ntimeout_s = 10\ntimeout_s_max = 5\n",
            "[limits] timeout_s = 10.0 is more than timeout_s_max = 5.0; raise timeout_s_max",
        ),
        (
            GOOD + "[limits]\nvalue_bytes_max = 16777216\noutbox_bytes_max = 67108864\n",
            "[limits] frame_bytes_max = 68157440 (4 * value_bytes_max + 1 MiB) is more than outbox_bytes_max = 67108864"
            "; raise outbox_bytes_max",
        ),
    ],
)
def test_unsafe_combination_is_rejected_with_its_values(tmp_path: Path, text: str, expected: str) -> None:
    """R26: q1 + q2 > N, and the other constraints between settings."""
    assert refusal(tmp_path, text) == expected


@pytest.mark.parametrize(("replicas", "q1", "q2"), [(3, 1, 3), (3, 3, 1), (5, 2, 4), (4, 2, 3), (7, 4, 4)])
def test_intersecting_quorums_are_accepted(tmp_path: Path, replicas: int, q1: int, q2: int) -> None:
    """R26."""
    nodes = "".join(NODE.format(f"n{i}", i) for i in range(1, 8))
    head = "[cluster]\nname = 'c'\n" + nodes
    loaded = load(tmp_path, f"{head}[stores.default]\nreplicas = {replicas}\nq1 = {q1}\nq2 = {q2}\n")
    assert (loaded.stores["default"].q1, loaded.stores["default"].q2) == (q1, q2)


def test_syntax_error_is_reported_with_its_line(tmp_path: Path) -> None:
    message = refusal(tmp_path, '[cluster]\nname = "c\n')
    assert message.startswith("not valid TOML: ")
    assert "at line 2" in message


def test_missing_file_is_reported_with_its_name(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nothing\.toml: no such file; specify a cluster file with --config"):
        config.load(tmp_path / "nothing.toml")


def test_directory_instead_of_a_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="the file cannot be read: Is a directory"):
        config.load(tmp_path)


def test_non_utf8_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_bytes(b'[cluster]\nname = "\xff"\n')
    with pytest.raises(ConfigError, match="the file is not UTF-8: invalid start byte in line 2"):
        config.load(tmp_path / "cluster.toml")


def test_unknown_node_is_reported_with_the_known_nodes(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match='there is no node "n9" in the cluster "c"; its nodes are n1, n2, n3'):
        load(tmp_path, GOOD).node("n9")


def test_gc_grace_below_twice_the_link_timeout_is_rejected(tmp_path: Path) -> None:
    """R37."""
    text = GOOD + "[stores.default]\ngc_grace = 60\n[limits]\nlink_silence_s = {}\n"
    assert load(tmp_path, text.format(30)).limits.link_silence_s == 30
    assert "gc_grace = 60 is less than twice [limits] link_silence_s = 31" in refusal(tmp_path, text.format(31))
    assert load(tmp_path, GOOD + "[limits]\nlink_silence_s = 45\n[stores.app]\n").limits.link_silence_s == 45


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (GOOD + "[gateway]\nhttp_port = 50001\n", "[gateway] grpc_port = 50001 is also [gateway] http_port"),
        (GOOD + "[gateway]\ngrpc_port = 7401\n", "[gateway] grpc_port = 7401 is also the port of node n1"),
        (
            GOOD + "[gateway]\nbody_bytes_max = 2097152\nbodies_bytes_max = 1048576\n",
            "bodies_bytes_max = 1048576 is less than body_bytes_max = 2097152",
        ),
    ],
)
def test_conflicting_gateway_settings_are_rejected(tmp_path: Path, text: str, expected: str) -> None:
    assert expected in refusal(tmp_path, text)


@pytest.mark.parametrize("setting", ["foo = 1", "q1 = 1", "replicas = 5"])
def test_an_error_quotes_a_store_name_that_has_a_line_feed(tmp_path: Path, setting: str) -> None:
    text = (ROOT / "cluster.toml").read_text("utf-8") + f'[stores."a\\nb"]\n{setting}\n'
    assert refusal(tmp_path, text).startswith(r'[stores."a\nb"]')


@pytest.mark.parametrize(("value_mib", "outbox_mib"), [(15, 64), (16, 65), (64, 257)])
def test_the_default_outbox_follows_the_largest_value(tmp_path: Path, value_mib: int, outbox_mib: int) -> None:
    limits = load(tmp_path, GOOD + f'[limits]\nvalue_bytes_max = "{value_mib} MiB"\n').limits
    assert limits.outbox_bytes_max == outbox_mib << 20


@pytest.mark.parametrize("exists", [False, True])
def test_a_tilde_is_the_home_directory_unless_the_literal_path_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    expected = tmp_path / ("~" if exists else "home") / "kv"
    if exists:
        expected.mkdir(parents=True)
    tables = '[security]\ncerts = "~/kv"\nkey = "~/{id}.key"\n[gateway]\nresources_path = "~/kv"\n'
    config = load(tmp_path, GOOD.replace("[cluster]", '[cluster]\ndata_dir = "~/kv"') + tables)
    assert {config.data_dir, config.ca.parent, Path(config.gateway.resources_path)} == {expected}
    assert config.pair("n1")[1] == tmp_path / "home/n1.key"


def test_a_client_finds_the_ca_in_the_home_directory_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    file, users = tmp_path / "cluster.toml", '[security]\nclients = "users"\n'
    file.write_text(GOOD.replace("[cluster]", '[cluster]\ndata_dir = "~/kv"') + users)
    assert parse_seeds(file).ca == str(tmp_path / "home/kv/certs/ca.pem")


@pytest.mark.parametrize("home", ["$HOME", "${HOME}"])
def test_the_variable_home_means_the_same_as_a_tilde(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    config = load(tmp_path, GOOD.replace("[cluster]", f'[cluster]\ndata_dir = "{home}/kv"'))
    assert config.data_dir == tmp_path / "home/kv"


def test_another_variable_stays_literal_with_one_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        config = load(tmp_path, GOOD.replace("[cluster]", '[cluster]\ndata_dir = "$HOMES/kv"'))
    assert config.data_dir == tmp_path / "$HOMES/kv"
    assert caplog.text.count("$HOMES is not expanded") == 1


def test_the_default_outbox_also_follows_a_value_limit_that_is_set_in_python(tmp_path: Path) -> None:
    text = replace(config.local(1), limits=Limits(value_bytes_max=16 << 20)).to_toml()
    assert load(tmp_path, text).limits.outbox_bytes_max == 65 << 20
