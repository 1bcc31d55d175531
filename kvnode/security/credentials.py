"""What a node shows to others, and by what it knows them: its certificate, its key, and the cluster's CAs (S2, S7).

Decides: that nodes meet over TLS only, which files are good enough to be used, and that new ones count for new links.
Leaves to others: making them (`certificates`), the handshake (`kvclient.tls`), and who may come in as what (`gate`).

New files are tried before they count: one end shakes hands with the other, which shows at once whether the key fits, a
CA of ours has signed, and the time is right.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from kvclient.errors import ConfigError
from kvclient.net.tls import Channel, certificate_uri, make_context, make_uri
from kvnode.config import Config
from kvnode.net.connection import Link
from kvnode.net.tls_detection import Doorstep, Porter
from kvnode.util import files

_FLIGHTS: Final = 3
"""In which two ends come to terms."""


class Credentials:
    """The TLS of one node's links."""

    def __init__(self, config: Config, name: str) -> None:
        """Raises ConfigError if the files cannot be used; but where only this machine can reach the cluster, those that
        are missing, or over, are made (S3)."""
        self._cluster, self._name = config.cluster_name, name
        self._paths = (config.ca, *config.pair(name))
        self._porter = Porter()
        self._read: list[bytes] = []
        try:
            self.renew()
        except ConfigError:
            if not config.is_local:
                raise
            from kvnode.security import certificates  # and with it `cryptography`, which a node has no other use for

            certificates.make(config, certificates.CA_DAYS)
            self.renew()

    def renew(self) -> bool:
        """Go by what the files hold now, and return whether that is new.  Raises ConfigError; then what was stays."""
        ca, cert, key = self._paths
        for path in self._paths:
            if not path.exists():
                raise ConfigError(
                    f"{path} is missing: run `kvnode certs` where ca.key is, and copy {ca.name}, {cert.name} and"
                    f" {key.name} to {ca.parent} here"
                )
        read = [ca.read_bytes(), cert.read_bytes(), files.read_key(key)]
        if read == self._read:
            return False
        try:
            accepting = make_context(ssl.PROTOCOL_TLS_SERVER, *map(str, self._paths))
            dialling = make_context(ssl.PROTOCOL_TLS_CLIENT, *map(str, self._paths))
            accepting.verify_mode = ssl.CERT_OPTIONAL  # who has none is refused in words, or has a token
            accepting.num_tickets = 0  # nobody resumes
            shown = _shown(accepting, dialling)
        except ssl.SSLError as error:
            why = getattr(error, "verify_message", "") or error.reason or error
            raise ConfigError(f"{cert} with {key.name} and {ca.name} cannot be used: {why}") from error
        if (uri := certificate_uri(shown)) != self._uri_of(self._name):
            raise ConfigError(f"{cert} is the certificate of {uri or 'nobody'}, not of {self._uri_of(self._name)}")
        issuers: dict[Any, Any] = {each["subject"]: each for each in dialling.get_ca_certs()}
        if shown["issuer"] not in issuers:  # `trusts` could not tell when it counts no more
            raise ConfigError(f"{cert} is signed by an intermediate CA that is not in {ca}: add it there")
        self.accepting, self._dialling, self._read, self._issuers = accepting, dialling, read, issuers
        self._begins_s = ssl.cert_time_to_seconds(shown["notBefore"])
        self.ends_s = min(ssl.cert_time_to_seconds(each["notAfter"]) for each in (shown, issuers[shown["issuer"]]))
        return True

    def accepted(self, link: Link) -> asyncio.Protocol:
        """Return what stands between an accepted link and its transport."""
        return Doorstep(link, self.accepting, self._porter)

    def dialled(self, link: Link, name: str) -> asyncio.Protocol:
        """Return the same for a link to the node `name`: nobody else gets to hear anything."""
        expected = self._uri_of(name)

        def judge(uri: str) -> str:
            if uri == expected:
                return ""
            return f"the certificate there is that of {uri}, not of {name}: are the files of two hosts exchanged?"

        return Channel(link, self._dialling, judge)

    def trusts(self, certificate: Mapping[str, Any]) -> bool:
        """Return whether a certificate that was good is so still: its CA may count no more."""
        return not certificate or certificate["issuer"] in self._issuers

    @property
    def is_ending(self) -> bool:
        """Whether less than a third of the certificate's life is left."""
        return self.ends_s - time.time() < (self.ends_s - self._begins_s) / 3

    def _uri_of(self, name: str) -> str:
        return make_uri(self._cluster, "node", name)


def _shown(accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> dict[str, Any]:
    """Return the certificate that both show each other.  Raises SSLError."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = dialling.wrap_bio(back, there), accepting.wrap_bio(there, back, server_side=True)
    for _ in range(_FLIGHTS):
        for end in ends:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return ends[1].getpeercert() or {}
