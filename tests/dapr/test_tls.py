"""A gateway exposed to the network: TLS, and token authentication for its pages (S4, S7)."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
import httpx
import pytest
from support.gateways import Gateway, Http

from kvclient.errors import ConfigError
from kvnode.config import Config
from kvnode.dapr.grpc.service import SERVICE
from kvnode.dapr.settings import Bounds
from kvnode.dapr.tls import ServerCertificate
from kvnode.server.security import certificates

pytestmark = pytest.mark.slow


@pytest.fixture
def tls_gateway(new_gateway: Any, certified: Config) -> Iterator[Gateway]:
    with new_gateway(tls=certified.gateway_pair) as running:
        yield running


def check_both_serve(gateway: Gateway, config: Config) -> None:
    with Http(gateway) as http:
        assert http.get("/v1.0/metadata").json()["id"] == "app"
    with grpc.secure_channel(gateway.grpc_address, grpc.ssl_channel_credentials(config.ca.read_bytes())) as channel:
        assert b"statestore" in channel.unary_unary(f"/{SERVICE}/GetMetadata")(b"", timeout=30)


def test_a_plaintext_client_gets_an_error_and_changes_nothing(tls_gateway: Gateway, key: str) -> None:
    response = httpx.post(f"http://{tls_gateway.address}/v1.0/state/statestore", json=[{"key": key, "value": 1}])
    assert (response.status_code, response.text) == (400, "this gateway requires TLS: use https://\n")
    with grpc.insecure_channel(tls_gateway.grpc_address) as channel, pytest.raises(grpc.RpcError):
        channel.unary_unary(f"/{SERVICE}/GetMetadata")(b"", timeout=30)
    with Http(tls_gateway) as http:
        assert http.read(key).status_code == 204


def test_the_certificate_is_valid_only_for_the_gateways_names(tls_gateway: Gateway) -> None:
    for name in ("localhost", "shop.example"):
        tls_gateway.trust.wrap_socket(tls_gateway.dial(), server_hostname=name).close()
    with pytest.raises(ssl.SSLCertVerificationError):
        tls_gateway.trust.wrap_socket(tls_gateway.dial(), server_hostname="bank.example")


def test_a_new_certificate_is_reloaded_and_a_broken_one_is_ignored(
    tls_gateway: Gateway, certified: Config, caplog: pytest.LogCaptureFixture
) -> None:
    certified.gateway_pair[0].write_text("broken")
    check_both_serve(tls_gateway, certified)
    assert caplog.text.count("keeping the previous certificate") == 1
    certificates.create_ca(certified)
    certificates.make(certified)
    certificates.remove_old_cas(certified)
    check_both_serve(tls_gateway, certified)


def test_a_connection_beyond_the_limit_is_closed_before_its_handshake(new_gateway, certified):
    with new_gateway(tls=certified.gateway_pair, bounds=Bounds(connections_max=1)) as gateway:
        connect = partial(gateway.trust.wrap_socket, server_hostname="localhost")
        with connect(gateway.dial()) as busy:
            busy.sendall(
                b"POST /v1.0/state/statestore HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n"
                b"expect: 100-continue\r\n\r\n"
            )
            assert busy.recv(99).startswith(b"HTTP/1.1 100")
            with pytest.raises((ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionError)):
                connect(gateway.dial())


def test_a_stalled_handshake_is_closed(new_gateway: Any, certified: Config) -> None:
    with (
        new_gateway(tls=certified.gateway_pair, bounds=Bounds(request_timeout_s=0.1)) as tls_gateway,
        tls_gateway.dial() as slow,
        suppress(ConnectionError),
    ):  # The connection is reset if the timeout comes before the gateway reads.
        slow.sendall(b"\x16\x03")
        assert slow.recv(1) == b""


def test_unusable_certificate_files_are_rejected_at_startup(certified: Config) -> None:
    cert, key = certified.gateway_pair
    with pytest.raises(ConfigError, match="not a matching certificate and key"):
        ServerCertificate(cert, certified.pair("n1")[1])
    cert.unlink()
    with pytest.raises(ConfigError, match=r"gateway-tls\.pem is missing.*kvnode certs"):
        ServerCertificate(cert, key)
    certificates.make(certified, days=0)
    with pytest.raises(ConfigError, match="expired on"):
        ServerCertificate(cert, key)
    key.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        ServerCertificate(cert, key)


def test_pages_require_the_token_and_accept_it_as_a_basic_auth_password(new_gateway: Any) -> None:
    with new_gateway(token="se:sam") as gateway, Http(gateway) as http:
        for path in ("/docs", "/openapi.json"):
            assert http.get(path).headers["www-authenticate"].startswith("Basic ")
            assert http.get(path, auth=("se", "sam")).status_code == 401
            assert http.get(path, headers={"authorization": "Basic x"}).status_code == 401
            assert http.get(path, auth=("ada", "se:sam")).status_code == 200
            assert http.get(path, headers={"dapr-api-token": "se:sam"}).status_code == 200
