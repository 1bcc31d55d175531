"""TLS for the gateway's HTTP and gRPC servers (S4, S7).

Each new connection gets the certificate that is currently on disk, or the previous one if the files are unusable.
Callers authenticate with the API token, not with client certificates.

HTTP uses the nodes' TLS `Channel` instead of uvicorn's TLS, which would hide unread response bytes and unfinished
handshakes from `http.connection_limits`.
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

from kvclient import ConfigError
from kvclient.net.addressing.files import read_bytes
from kvclient.net.addressing.tls import FIRST_BYTE, Channel, refuse_password
from kvnode.server.security import expiry
from kvnode.server.security.diagnosis import pair_problem
from kvnode.util import files

_TLS_REQUIRED_BODY = b"this gateway requires TLS: use https://\n"
_TLS_REQUIRED = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nx-outcome: not-applied\r\nconnection: close\r\n"
    b"content-length: %d\r\n\r\n%s" % (len(_TLS_REQUIRED_BODY), _TLS_REQUIRED_BODY)
)

_log = logging.getLogger("kvnode.dapr")


class _Loaded(NamedTuple):
    pems: tuple[bytes, bytes]
    """The private key and the certificate, PEM-encoded."""
    context: ssl.SSLContext
    begins: datetime
    ends: datetime


class ServerCertificate:
    """The gateway's TLS certificate, reloaded from disk for each new connection.

    gRPC's threads also read the loaded state, so it is replaced as a whole and never mutated.
    """

    def __init__(self, cert: Path, key: Path) -> None:
        """Load the certificate and its key. Raises ConfigError if the files cannot be used."""
        self._cert = cert
        self._key = key
        self._loaded = self._load(None)
        self._last_error = ""
        self._warned_s = 0.0
        self._warn_of_expiry()

    def wrap(self, protocol: asyncio.Protocol) -> asyncio.Protocol:
        """Wrap the protocol of a new HTTP connection in TLS."""
        return _Https(protocol, self._current().context, is_server=True)

    def for_grpc(self) -> grpc.ServerCredentials:
        """Return gRPC server credentials that use the current certificate for each handshake."""

        def current() -> Any:
            return grpc.ssl_server_certificate_configuration([self._current().pems])

        return grpc.dynamic_ssl_server_credentials(current(), current)

    def _current(self) -> _Loaded:
        """Reload the certificate and return it, or return the previous one if the files are unusable.

        Reading two small files costs far less than a handshake, so no reload timer or signal is needed.
        """
        try:
            self._loaded = self._load(self._loaded)
            self._last_error = ""
        except ConfigError as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                _log.error("certificate reload failed, keeping the previous certificate: %s", error)
        self._warn_of_expiry()
        return self._loaded

    def _warn_of_expiry(self) -> None:
        loaded = self._loaded
        now_s = datetime.now(UTC).timestamp()
        is_expiring = expiry.is_old(loaded.begins.timestamp(), loaded.ends.timestamp(), now_s)
        if is_expiring and now_s - self._warned_s > expiry.DAY_S:
            self._warned_s = now_s
            _log.warning("%s expires on %s; renew it with `kvnode certs` or your CA", self._cert, loaded.ends.date())

    def _load(self, previous: _Loaded | None) -> _Loaded:
        try:
            pems = files.read_key(self._key), read_bytes(self._cert)
            if previous and previous.pems == pems:
                return previous
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.load_cert_chain(self._cert, self._key, password=refuse_password)
            certificate = x509.load_pem_x509_certificate(pems[1])
            begins = certificate.not_valid_before_utc
            ends = certificate.not_valid_after_utc
        except ConfigError:  # ConfigError is a ValueError, which the last clause would catch.
            raise
        except FileNotFoundError as error:
            raise ConfigError(
                f"{error.filename} is missing, but the gateway uses TLS: set [gateway] host in the cluster file, run"
                f" `kvnode certs` on the machine that has ca.key, and copy {self._cert.name} and {self._key.name} here;"
                ' or set tls = "off" if a proxy terminates TLS'
            ) from error
        except PermissionError as error:
            raise ConfigError(f"cannot read {error.filename}: {error.strerror}; give this user access") from error
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"{self._cert} and {self._key.name} are not a matching certificate and key: {self._explain() or error}"
            ) from error
        if ends <= datetime.now(UTC):
            raise ConfigError(f"{self._cert} cannot be used: {self._explain() or f'it expired on {ends:%Y-%m-%d}'}")
        return _Loaded(pems, context, begins, ends)

    def _explain(self) -> str:
        try:
            return pair_problem(self._cert, self._key)
        except OSError:
            return ""


class _Https(Channel):
    """A TLS channel that sends an explanatory 400 response to a plain HTTP client instead of just disconnecting."""

    _has_begun = False

    def data_received(self, data: bytes) -> None:
        if self._has_begun or data[0] == FIRST_BYTE:
            self._has_begun = True
            super().data_received(data)
        else:
            self._transport.write(_TLS_REQUIRED)
            self._transport.close()

    def is_closing(self) -> bool:
        return self._transport.is_closing()
