"""TLS between the gateway and its callers, for HTTP and gRPC alike (S4, S7).

Decides: that each new connection is shown what the files hold now, unless that cannot be used, and what somebody hears
who speaks plain HTTP.  Leaves to others: making certificates (`kvnode.certificates`), and who the caller is: the token
says that.

HTTP goes through the nodes' `Channel`, not uvicorn's TLS, which would hide from `guard` how much a caller has not read,
and the connections that never finish their handshake.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from cryptography import x509

from kvclient.errors import ConfigError
from kvclient.net.tls import FIRST_BYTE, Channel
from kvnode.util import files

_NOT_PLAIN = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nx-outcome: not-applied\r\nconnection: close\r\n\r\n"
    b"this gateway speaks TLS: call it with https://\n"
)

_log = logging.getLogger("kvnode.dapr")


class _Loaded(NamedTuple):
    pems: tuple[bytes, bytes]
    """Key and certificate."""
    context: ssl.SSLContext


class ServerCertificate:
    """What the gateway shows.  Threads of gRPC ask as well, so what is loaded is replaced whole, never changed."""

    def __init__(self, cert: Path, key: Path) -> None:
        """Raises ConfigError if the files cannot be used."""
        self._cert, self._key = cert, key
        self._loaded = self._load(None)
        self._complaint = ""

    def before(self, protocol: asyncio.Protocol) -> asyncio.Protocol:
        """Return what stands between a new HTTP connection and its transport."""
        return _Https(protocol, self._current().context, is_server=True)

    def for_grpc(self) -> grpc.ServerCredentials:
        """Return the same for the port of a gRPC server."""

        def current() -> Any:
            return grpc.ssl_server_certificate_configuration([self._current().pems])

        return grpc.dynamic_ssl_server_credentials(current(), current)

    def _current(self) -> _Loaded:
        """Two small files are read for each handshake, which takes far longer: so no timer and no signal is needed."""
        try:
            self._loaded, self._complaint = self._load(self._loaded), ""
        except ConfigError as error:
            if str(error) != self._complaint:
                self._complaint = str(error)
                _log.error("the certificate of before is still shown: %s", error)
        return self._loaded

    def _load(self, before: _Loaded | None) -> _Loaded:
        try:
            pems = files.read_key(self._key), self._cert.read_bytes()
            if before and before.pems == pems:
                return before
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.load_cert_chain(self._cert, self._key, password="")  # else OpenSSL would ask the terminal for one
            ends = x509.load_pem_x509_certificate(pems[1]).not_valid_after_utc
        except ConfigError:  # which is a ValueError
            raise
        except FileNotFoundError as error:
            raise ConfigError(
                f"{error.filename} is missing, and the gateway speaks TLS: with its [gateway] host in the cluster file,"
                f" run `kvnode certs` where ca.key is and copy {self._cert.name} and {self._key.name} here; or set"
                ' tls = "off" if a proxy before it does that'
            ) from error
        except (OSError, ValueError) as error:
            raise ConfigError(f"{self._cert} and {self._key.name} are no certificate with its key: {error}") from error
        if ends <= datetime.now(UTC):
            raise ConfigError(f"{self._cert} has expired on {ends:%Y-%m-%d}: renew it (`kvnode certs`)")
        return _Loaded(pems, context)


class _Https(Channel):
    """Answers in words where TLS would only hang up."""

    _has_begun = False

    def data_received(self, data: bytes) -> None:
        if self._has_begun or data[0] == FIRST_BYTE:
            self._has_begun = True
            super().data_received(data)
        else:
            self._transport.write(_NOT_PLAIN)
            self._transport.close()

    def is_closing(self) -> bool:
        return self._transport.is_closing()
