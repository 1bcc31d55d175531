"""Client credentials: arguments take precedence over the environment (S5)."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing import credentials
from kvclient.net.addressing.tls import FIRST_BYTE, make_uri
from kvclient.net.connections.direct_connection import DirectConnection
from kvnode.config import Config, local
from kvnode.server import messages as m
from kvnode.server.security import certificates


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in credentials.VARIABLES:
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def config(tmp_path: Path) -> Config:
    made = local(1, tmp_path)
    certificates.make(made, users=["shop"])
    return made


def test_a_direct_connection_begins_a_tls_handshake_if_there_is_a_ca(config: Config) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = DirectConnection(server.getsockname(), credentials.find(ca=str(config.ca)))
        with server.accept()[0] as node:
            connection.greet(m.Hello({}))
            assert node.recv(1)[0] == FIRST_BYTE
        connection.close()


def test_arguments_override_the_environment_which_overrides_the_cluster_file(
    config: Config, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    ca, (cert, key) = str(config.ca), map(str, config.pair("shop"))
    assert credentials.find() == ("", "", "", "")
    assert credentials.find(known_ca=ca).ca == ca
    (tmp_path / "token").write_text("abc\n")
    monkeypatch.setenv("KVNODE_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("KVNODE_CA", ca)
    found = credentials.find(known_ca="absent")
    assert (found[:3], found.hello_fields) == ((ca, "", ""), {"token": "abc"})
    assert credentials.find(cert=cert, key=key) == (ca, cert, key, ""), "a certificate argument overrides the token too"


def test_each_connection_gets_the_latest_token_that_the_file_has_held(
    config: Config, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (file := tmp_path / "token").write_text("old\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVNODE_TOKEN_FILE", "token")
    found = credentials.with_field(credentials.with_zone(credentials.find(ca=config.ca), "east"), "client", "7")
    monkeypatch.chdir("/")
    for content in (b"new\n", b"", b"\xff"):
        file.write_bytes(content)
        assert found.hello_fields == {"token": "new", "zone": "east", "client": "7"}
    file.unlink()
    assert found.hello_fields["token"] == "new"


def test_a_pipe_is_read_once_for_all_clients(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    os.write(writer, b"abc\n")
    os.close(writer)
    monkeypatch.setenv("KVNODE_TOKEN_FILE", f"/dev/fd/{reader}")
    try:
        assert [credentials.find(ca=config.ca).hello_fields for _ in range(2)] == [{"token": "abc"}] * 2
    finally:
        os.close(reader)


def test_a_file_that_takes_over_the_descriptor_of_a_pipe_is_not_sent_as_the_token(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader, writer = os.pipe()
    os.write(writer, b"abc\n")
    os.close(writer)
    monkeypatch.setenv("KVNODE_TOKEN_FILE", f"/dev/fd/{reader}")
    try:
        found = credentials.find(ca=config.ca)
        with open(__file__, "rb") as other:
            os.dup2(other.fileno(), reader)
        assert found.hello_fields == {"token": "abc"}
    finally:
        os.close(reader)


def test_credentials_require_tls(config: Config) -> None:
    for given in ({"token": "abc"}, {"cert": config.pair("shop")[0]}):
        with pytest.raises(InvalidRequest, match="requires TLS: pass ca="):
            credentials.find(**given)  # type: ignore[arg-type]


@pytest.mark.parametrize("cluster", ["local", "node", "a/node/b"])
def test_only_a_node_certificate_is_accepted_from_the_server(cluster: str) -> None:
    assert not credentials.check_node_uri(make_uri(cluster, "node", "user"))
    assert "not a node certificate" in credentials.check_node_uri(make_uri(cluster, "user", "node"))
    assert "no kvnode URI" in credentials.check_node_uri("")


def test_the_error_names_the_unusable_file(config: Config, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"absent\.pem: No such file"):
        credentials.find(ca=tmp_path / "absent.pem")
    with pytest.raises(ConfigError, match=r"shop\.pem"):
        credentials.find(ca=config.ca, cert=config.pair("shop")[0], key=config.pair("n1")[1])


def test_repr_omits_the_token() -> None:
    """S8: tracebacks must not reveal the token."""
    assert "marked" not in repr(credentials.Credentials("ca.pem", token="marked"))
