"""A node's TLS credentials: its certificate, its private key and the cluster's CAs (S2, S7).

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
        self._paths = (config.ca, *config.pair(name))
        self._limiter = HandshakeLimiter()
        self._read: list[bytes] = []
        try:
            self.renew()
        except ConfigError as unusable:
            if not config.is_local:
                raise
            from kvnode.server.security import certificates  # imported late, because it loads `cryptography`

            if certificates.is_supplied(config, name):
                raise
            try:
                certificates.make(config, certificates.CA_DAYS)
            except ConfigError as error:
                if all(path.exists() for path in self._paths):
                    raise ConfigError(f"{unusable}; reissuing it failed: {error}") from error
                raise
            self.renew()

    def renew(self) -> bool:
        """Reload the certificate files and return whether they changed.

        Raises ConfigError if the files are unusable; the previous credentials then remain in use.
        """
        ca, cert, key = self._paths
        for path in self._paths:
            if not path.exists():
                raise ConfigError(
                    f"{path} is missing; run `kvnode certs` on the machine that has ca.key, and copy {ca.name},"
                    f" {cert.name} and {key.name} to {ca.parent} on this machine, or put the files from your own CA"
                    " there"
                )
        read = [read_bytes(ca), read_bytes(cert), files.read_key(key)]
        if read == self._read:
            return False
        try:
            accepting = make_context(ssl.PROTOCOL_TLS_SERVER, *map(str, self._paths))
            dialling = make_context(ssl.PROTOCOL_TLS_CLIENT, *map(str, self._paths))
            # a peer without a certificate may send a token, or gets a readable error
            accepting.verify_mode = ssl.CERT_OPTIONAL
            accepting.num_tickets = 0  # sessions are never resumed
            certificate = _test_handshake(accepting, dialling)
        except OSError as error:
            from kvnode.server.security.diagnosis import node_problem  # imported late because it loads `cryptography`

            why = node_problem(ca, cert, key) or getattr(error, "verify_message", "") or error
            raise ConfigError(f"{cert} with {key.name} and {ca.name} cannot be used: {why}") from error
        if (uri := certificate_uri(certificate)) != self._uri_of(self._name):
            raise ConfigError(
                f"{cert} was issued for {uri or 'an unknown identity'}, not for {self._uri_of(self._name)};"
                " it needs that URI as a subject alternative name"
            )
        issuers: dict[Any, Any] = {each["subject"]: each for each in dialling.get_ca_certs()}
        if certificate["issuer"] not in issuers:  # otherwise `trusts` could not detect the issuer's removal
            raise ConfigError(f"{cert} is signed by an intermediate CA that is not in {ca}; add it to that file")
        self.accepting = accepting
        self._dialling = dialling
        self._read = read
        self._issuers = issuers
        self._begins_s = ssl.cert_time_to_seconds(certificate["notBefore"])
        self.ends_s = min(
            ssl.cert_time_to_seconds(each["notAfter"]) for each in (certificate, issuers[certificate["issuer"]])
        )
        return True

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
    ends = dialling.wrap_bio(to_client, to_server), accepting.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_FLIGHTS):
        for end in ends:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return ends[1].getpeercert() or {}
