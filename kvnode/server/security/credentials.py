"""Loads a node's certificate, its private key and the cluster's CAs, and wraps its links in TLS with them (S2, S7).

Links between nodes always use TLS, and reloaded files apply to new links. Before new files are used, they are tested
with an in-memory handshake, which verifies that the key matches, that a cluster CA signed the certificate and that it
is currently valid.

See also `certificates`, which issues the files, and `authentication`, which decides which peers are admitted.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvclient.errors import ConfigError
from kvclient.net.addressing.files import read_bytes
from kvclient.net.addressing.tls import Channel, certificate_uri, make_context, make_uri
from kvnode.config import Config
from kvnode.server.net.connection import SocketLink
from kvnode.server.net.tls_detection import HandshakeLimiter, TlsDetector
from kvnode.server.security import expiry
from kvnode.util import files

_FLIGHTS: Final = 3
"""Number of `do_handshake` calls that each side needs to complete an in-memory TLS handshake."""


class Credentials:
    """The TLS contexts for one node's inbound and outbound links."""

    def __init__(self, config: Config, name: str) -> None:
        """Load the certificate files of node `name`.

        In a loopback-only cluster, missing or expired certificates are issued automatically, unless the operator
        supplied the node's certificate or key (S3). Otherwise, unusable files raise ConfigError.
        """
        self._cluster = config.cluster_name
        self._name = name
        self._ca = config.ca
        self._cert, self._key = config.pair(name)
        self._limiter = HandshakeLimiter()
        self._contents: list[bytes] = []
        """The contents of the three files, as they were when they were last loaded."""
        try:
            self.renew()
        except ConfigError as unusable:
            if not config.is_local:
                raise
            self._issue_certificates(config, unusable)
            self.renew()

    @property
    def _paths(self) -> tuple[Path, Path, Path]:
        return self._ca, self._cert, self._key

    def _issue_certificates(self, config: Config, unusable: ConfigError) -> None:
        """Issue a local cluster's certificates. Raises `unusable` if the operator has supplied this node's files."""
        from kvnode.server.security import certificates  # imported late, because it loads `cryptography`

        if certificates.is_supplied(config, self._name):
            raise unusable
        try:
            certificates.make(config, certificates.CA_DAYS)
        except ConfigError as error:
            if all(path.exists() for path in self._paths):
                raise ConfigError(f"{unusable}; reissuing it failed: {error}") from error
            raise

    def renew(self) -> bool:
        """Reload the certificate files and return whether they changed.

        Raises ConfigError if the files are unusable; the previous credentials then remain in use.
        """
        contents = self._read_files()
        if contents == self._contents:
            return False
        accepting, dialling, certificate = self._make_contexts()
        issuers: dict[Any, Any] = {each["subject"]: each for each in dialling.get_ca_certs()}
        self._check_certificate(certificate, issuers)
        self.accepting = accepting
        """The TLS context for inbound connections."""
        self._dialling = dialling
        self._contents = contents
        self._issuers = issuers
        """The certificates of the trusted CAs, by subject."""
        self._begins_s = ssl.cert_time_to_seconds(certificate["notBefore"])
        issuer = issuers[certificate["issuer"]]
        self.ends_s = min(ssl.cert_time_to_seconds(each["notAfter"]) for each in (certificate, issuer))
        """The Unix time at which the node's certificate or that of its CA expires."""
        return True

    def _read_files(self) -> list[bytes]:
        for path in self._paths:
            if not path.exists():
                raise ConfigError(
                    f"{path} is missing; run `kvnode certs` on the machine that has ca.key, and copy {self._ca.name},"
                    f" {self._cert.name} and {self._key.name} to {self._ca.parent} on this machine, or put the files"
                    " from your own CA there"
                )
        return [read_bytes(self._ca), read_bytes(self._cert), files.read_key(self._key)]

    def _make_contexts(self) -> tuple[ssl.SSLContext, ssl.SSLContext, dict[str, Any]]:
        """Return the contexts for accepting and for dialling, and this node's certificate as a peer would see it."""
        try:
            accepting = make_context(ssl.PROTOCOL_TLS_SERVER, *map(str, self._paths))
            dialling = make_context(ssl.PROTOCOL_TLS_CLIENT, *map(str, self._paths))
            # A peer without a certificate may send a token instead, or else gets a readable error.
            accepting.verify_mode = ssl.CERT_OPTIONAL
            accepting.num_tickets = 0  # sessions are never resumed
            return accepting, dialling, _test_handshake(accepting, dialling)
        except OSError as error:
            from kvnode.server.security.diagnosis import node_problem  # imported late because it loads `cryptography`

            why = node_problem(*self._paths) or getattr(error, "verify_message", "") or error
            raise ConfigError(
                f"{self._cert} with {self._key.name} and {self._ca.name} cannot be used: {why}"
            ) from error

    def _check_certificate(self, certificate: dict[str, Any], issuers: dict[Any, Any]) -> None:
        """Raise ConfigError unless the certificate names this node, and one of `issuers` has signed it directly."""
        if (uri := certificate_uri(certificate)) != self._uri_of(self._name):
            raise ConfigError(
                f"{self._cert} was issued for {uri or 'an unknown identity'}, not for {self._uri_of(self._name)};"
                " it needs that URI as a subject alternative name"
            )
        if certificate["issuer"] not in issuers:  # otherwise `trusts` could not detect the issuer's removal
            raise ConfigError(
                f"{self._cert} is signed by an intermediate CA that is not in {self._ca}; add it to that file"
            )

    def accepted(self, link: SocketLink) -> asyncio.Protocol:
        """Wrap an accepted link in a protocol that detects and terminates TLS."""
        return TlsDetector(link, self.accepting, self._limiter)

    def dialled(self, link: SocketLink, name: str) -> asyncio.Protocol:
        """Wrap an outbound link in TLS. No data is sent unless the peer's certificate identifies it as node `name`."""
        expected = self._uri_of(name)

        def check_uri(uri: str) -> str:
            if uri == expected:
                return ""
            return f"the peer's certificate is for {uri}, not {name}; check that each host has its own certificate"

        return Channel(link, self._dialling, check_uri)

    def trusts(self, certificate: Mapping[str, Any]) -> bool:
        """Return whether the CA that signed a previously verified certificate is still trusted.

        The result is True if `certificate` is empty.
        """
        return not certificate or certificate["issuer"] in self._issuers

    @property
    def is_expiring(self) -> bool:
        """Whether less than a third of the certificate's validity period remains."""
        return expiry.is_old(self._begins_s, self.ends_s, time.time())

    def _uri_of(self, name: str) -> str:
        return make_uri(self._cluster, "node", name)


def _test_handshake(accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> dict[str, Any]:
    """Run an in-memory handshake between the two contexts and return the client's certificate. Raises SSLError."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = dialling.wrap_bio(to_client, to_server)
    server = accepting.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_FLIGHTS):
        for end in (client, server):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return server.getpeercert() or {}
