"""Invalid arguments are rejected before anything is sent, and r and w are raised to suit the consistency (R27)."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvclient.consistency import ReadPlan, WritePlan, plan_read, plan_write
from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing.addresses import Address, parse_seeds
from kvclient.options import (
    Options,
    StoreSettings,
    check_prefix,
    etag_on_wire,
    key_bytes,
    parse_settings,
    parse_ttl_ms,
    seconds,
    store_prefix,
)
from kvclient.wire.client_messages import CHECK_ABSENT, CHECK_NONE

FIVE = StoreSettings(replicas=5, q2=4)


@pytest.mark.parametrize(
    ("options", "plan"),
    [
        (Options(), ReadPlan(0, 1)),
        (Options(r=5), ReadPlan(0, 5)),
        (Options(consistency="quorum"), ReadPlan(0, 3)),
        (Options(consistency="quorum", r=4), ReadPlan(0, 4)),
        (Options(consistency="strong"), ReadPlan(1, 0)),
        (Options(consistency="strong", r=3), ReadPlan(1, 3)),
    ],
)
def test_r_is_raised_to_what_the_consistency_requires(options: Options, plan: ReadPlan) -> None:
    assert plan_read(FIVE, options) == plan


@pytest.mark.parametrize(
    ("options", "plan"),
    [
        (Options(), WritePlan(False, CHECK_NONE, 1, 0, 1)),
        (Options(w="any"), WritePlan(False, CHECK_NONE, 0, 0, 0)),
        (Options(w=4), WritePlan(False, CHECK_NONE, 4, 4, 4)),
        (Options(consistency="quorum"), WritePlan(False, CHECK_NONE, 3, 3, 3)),
        (Options(consistency="quorum", w="any"), WritePlan(False, CHECK_NONE, 3, 3, 3)),
        (Options(consistency="quorum", w=5), WritePlan(False, CHECK_NONE, 5, 5, 5)),
        (Options(consistency="strong"), WritePlan(True, CHECK_NONE, 0, 0, 0)),
        (Options(consistency="strong", w=5), WritePlan(True, CHECK_NONE, 5, 5, 5)),
        (Options(concurrency="first-write"), WritePlan(True, CHECK_ABSENT, 1, 0, 0)),
    ],
)
def test_w_is_raised_to_what_the_consistency_requires(options: Options, plan: WritePlan) -> None:
    assert plan_write(FIVE, options) == plan


@pytest.mark.parametrize("r", [0, -1, 6, 1.0, "2", True, "any", b"1"])
def test_r_outside_1_to_n_is_rejected(r: Any) -> None:
    with pytest.raises(InvalidRequest, match="r"):
        plan_read(FIVE, Options(r=r))


@pytest.mark.parametrize("w", [0, -1, 6, 1.0, "2", True, "all", b"any"])
def test_w_that_is_neither_1_to_n_nor_any_is_rejected(w: Any) -> None:
    with pytest.raises(InvalidRequest, match="w"):
        plan_write(FIVE, Options(w=w))


@pytest.mark.parametrize("word", ["", "STRONG", "linearizable", 1, b"strong", ["strong"]])
def test_unknown_consistency_and_concurrency_values_are_rejected(word: Any) -> None:
    with pytest.raises(InvalidRequest, match="consistency"):
        plan_read(FIVE, Options(consistency=word))
    with pytest.raises(InvalidRequest, match="concurrency"):
        plan_write(FIVE, Options(concurrency=word))


def test_call_options_override_the_store_which_overrides_the_client() -> None:
    client = Options(consistency="strong", r=2, timeout=1.0)
    store = Options(consistency="quorum", w="any").over(client)
    assert Options(r=3).over(store) == Options(consistency="quorum", r=3, w="any", timeout=1.0)


@pytest.mark.parametrize("given", [0, -1, math.nan, math.inf, -math.inf, "1", b"1", True, 1e12, [1]])
def test_invalid_durations_are_rejected(given: Any) -> None:
    with pytest.raises(InvalidRequest):
        parse_ttl_ms(given)
    with pytest.raises(InvalidRequest):
        seconds("timeout", given, 3600)


def test_valid_ttls_are_converted_to_milliseconds() -> None:
    assert (parse_ttl_ms(0.0001), parse_ttl_ms(1.5), parse_ttl_ms(60), parse_ttl_ms("never")) == (1, 1500, 60_000, 0)
    assert seconds("timeout", 3600, 3600) == 3600.0


@pytest.mark.parametrize(
    ("check", "beyond"),
    [
        (key_bytes, ["", "k" * 1025, "é" * 513]),
        (store_prefix, ["", "s" * 129, "a\0b"]),
        (partial(check_prefix, "a prefix"), ["p" * 1025]),
    ],
)
def test_invalid_names_are_rejected_and_never_coerced(check: Any, beyond: list[str]) -> None:
    for given in (*beyond, "\ud800", 1, None, b"k", ["k"]):
        with pytest.raises(InvalidRequest):
            check(given)


@pytest.mark.parametrize("key", ["k", "k" * 1024, "é" * 512, "\0", "a\0b", " "])
def test_valid_keys_are_accepted(key: str) -> None:
    assert key_bytes(key) == key.encode()


def test_a_malformed_etag_is_replaced_by_a_sendable_mismatch() -> None:
    assert etag_on_wire(None) == ""
    assert etag_on_wire("abc") == "abc"
    assert etag_on_wire("x" * 10_000_000) == etag_on_wire("\ud800") == "?"


def test_store_settings_ignore_unknown_fields() -> None:
    assert parse_settings({"replicas": 1, "q2": 1, "durability": "os", "news": 1}) == StoreSettings(replicas=1, q2=1)


@pytest.mark.parametrize(
    ("where", "addresses"),
    [
        ("127.0.0.1:7401", [("127.0.0.1", 7401)]),
        ("a:1, b:2,a:1", [("a", 1), ("b", 2)]),
        (["a:1", "[::1]:2"], [("a", 1), ("::1", 2)]),
    ],
)
def test_addresses_are_host_and_port(where: Any, addresses: list[tuple[str, int]]) -> None:
    assert parse_seeds(where).addresses == tuple(Address(*address) for address in addresses)


@pytest.mark.parametrize(
    "where", ["", "a", "a:", ":1", "a:0", "a:65536", "a:x", "a:-1", "a:\uff11", [], [1], 7, "a:1,,b:1"]
)
def test_a_malformed_address_is_rejected(where: Any) -> None:
    with pytest.raises(InvalidRequest):
        parse_seeds(where)


def test_only_nodes_and_name_are_read_from_cluster_toml(tmp_path: Any) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text('[cluster]\nname = "c"\nfuture = 1\n[[nodes]]\nid = "n"\nhost = "h"\nport = 7\n[whatever]\n')
    assert parse_seeds(str(path)) == parse_seeds(path) == ((Address("h", 7),), "c", "")


def test_the_ca_comes_from_the_cluster_file_if_clients_must_authenticate(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    text = '[cluster]\nname = "c"\n[[nodes]]\nhost = "h"\nport = 7\n[security]\nclients = "users"\n'
    files = {"": ".kvnode/certs/ca.pem", 'certs = "/pki"': "/pki/ca.pem", 'ca = "my.pem"': ".kvnode/certs/my.pem"}
    for more, ca in files.items():
        path.write_text(text + more)
        assert parse_seeds(path).ca == str(tmp_path / ca)


@pytest.mark.parametrize(
    "text",
    ["[cluster", "", "nodes = 3", "[[nodes]]\nhost = 'h'", "[[nodes]]\nhost = 'h'\nport = 'x'", "nodes = [1]"],
)
def test_a_configuration_without_addresses_is_a_config_error(tmp_path: Any, text: str) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=r"cluster\.toml"):
        parse_seeds(path)
    with pytest.raises(ConfigError, match="cannot be read"):
        parse_seeds(tmp_path / "absent.toml")


def test_a_range_error_exposes_the_argument_and_the_detail() -> None:
    with pytest.raises(InvalidRequest) as caught:
        plan_read(FIVE, Options(r=6))
    assert (caught.value.argument, str(caught.value)) == ("r", f"r {caught.value.detail}")
    assert caught.value.detail.startswith("must be between 1 and 5")
