"""What a client presents when it connects: its TLS files, its token, and the other fields of its HELLO (S4, S5).

`find` takes the files and the token from the arguments of `connect`, or else from the environment. `with_field` and
`with_zone` add the fields that are no secrets.

Secrets are sent only over TLS, and only to a peer with a node certificate. The PEM files and the token file are read
for each connection, so rotated files take effect with the next one.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from typing import NamedTuple

from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing.files import read_bytes
from kvclient.net.addressing.tls import Channel, make_context, role_in
from kvclient.net.addressing.token_file import TokenFile, token_file_in

VARIABLES = ("KVNODE_CA", "KVNODE_CERT", "KVNODE_KEY", "KVNODE_TOKEN", "KVNODE_TOKEN_FILE")
_PEM_EXPECTED = "expected PEM files, and for a certificate its matching unencrypted key (key=..., KVNODE_KEY)"
ZONE_CHARACTERS_MAX = 64
File = str | os.PathLike[str]


class Credentials(NamedTuple):
    """Paths of the CA, certificate and key files (PEM), and a token or the file that holds it. Each may be empty."""

    ca: str = ""
    cert: str = ""
    key: str = ""
    token: str | TokenFile = ""

    def __repr__(self) -> str:
        """Return a representation without the token, because debuggers and error trackers display variables."""
        return f"Credentials(ca={self.ca!r}, cert={self.cert!r}, key={self.key!r}, has_token={bool(self.token)})"

    @property
    def has_identity(self) -> bool:
        """Whether there is anything that identifies the client, and not only the CA that identifies the nodes."""
        return bool(self.cert or self.key or self.token)

    def context(self) -> ssl.SSLContext | None:
        """Return the TLS context, or None if no CA is set. Raises ConfigError."""
        files = [file for file in (self.ca, self.cert, self.key) if file]
        try:
            for file in filter(os.path.isfile, files):
                read_bytes(file)  # OpenSSL would read a file of any size
            return make_context(ssl.PROTOCOL_TLS_CLIENT, self.ca, self.cert, self.key) if self.ca else None
        except OSError as error:
            why = _PEM_EXPECTED if isinstance(error, ssl.SSLError) else error.strerror
            raise ConfigError(f"cannot set up TLS from {', '.join(files)}: {why}") from error

    def wrap_tls(self, inner: asyncio.Protocol) -> asyncio.Protocol:
        """Return `inner` wrapped in TLS, or unchanged if no CA is set. Raises ConfigError."""
        context = self.context()
        return inner if context is None else Channel(inner, context, check_node_uri)

    def field(self, name: str) -> str:
        """Return the value that `with_field` has added under `name`, or "". Plain credentials have none."""
        return ""

    @property
    def hello_fields(self) -> dict[str, str]:
        """The fields to send in the HELLO of a new connection. Each access reads the token file, if there is one."""
        token = self.token if isinstance(self.token, str) else self.token.read()
        return {"token": token} if token else {}


ANONYMOUS = Credentials()


class _WithFields(Credentials):
    """Credentials with further fields for each of the client's handshakes, such as its zone (R126).

    The fields are no part of the tuple, so they do not affect whether two credentials are equal.
    """

    fields: dict[str, str]

    def field(self, name: str) -> str:
        return self.fields.get(name, "")

    @property
    def hello_fields(self) -> dict[str, str]:
        return super().hello_fields | self.fields


def with_field(credentials: Credentials, name: str, value: str) -> Credentials:
    """Return `credentials` with a further field for HELLO, or unchanged if `value` is empty."""
    if not value:
        return credentials
    extended = _WithFields(*credentials)
    earlier = credentials.fields if isinstance(credentials, _WithFields) else {}
    extended.fields = earlier | {name: value}
    return extended


def check_node_uri(uri: str) -> str:
    """Return "" if `uri`, from the server's certificate, identifies a node, otherwise the reason to reject it."""
    return "" if role_in(uri) == "node" else f"its certificate is not a node certificate ({uri or 'no kvnode URI'})"


def find(ca: File = "", cert: File = "", key: File = "", token: str = "", *, known_ca: str = "") -> Credentials:
    """Build credentials from the arguments, falling back to the environment and then to `known_ca`.

    The certificate, key and token count as one: the environment supplies them only if none of them is given.
    `known_ca` is the CA path from the cluster file. Raises InvalidRequest or ConfigError.
    """
    ca = os.fspath(ca) or os.environ.get("KVNODE_CA", "") or known_ca
    found = Credentials(ca, os.fspath(cert), os.fspath(key), os.fspath(token))
    if not found.has_identity:
        found = Credentials(
            ca,
            cert=os.environ.get("KVNODE_CERT", ""),
            key=os.environ.get("KVNODE_KEY", ""),
            token=os.environ.get("KVNODE_TOKEN") or token_file_in("KVNODE_TOKEN_FILE"),
        )
    if found.has_identity and not found.ca:
        raise InvalidRequest("a certificate or a token requires TLS: pass ca=..., or set KVNODE_CA")
    found.context()  # reports unusable files now, and not at the first connection
    return found


def with_zone(credentials: Credentials, zone: object) -> Credentials:
    """Return `credentials` with the client's zone added: `zone`, or the value of KVNODE_ZONE if `zone` is empty.

    If both are empty, return `credentials` unchanged. Raises InvalidRequest for an invalid zone.
    """
    source, found = ("zone", zone) if zone != "" else ("KVNODE_ZONE", os.environ.get("KVNODE_ZONE", "").strip())
    if not isinstance(found, str) or len(found) > ZONE_CHARACTERS_MAX or not found.isprintable():
        raise InvalidRequest(
            f"{source} must be the zone of some [[nodes]] in the cluster file, which is text of at most"
            f" {ZONE_CHARACTERS_MAX} characters, not {found!r:.80}"
        )
    return with_field(credentials, "zone", found)
