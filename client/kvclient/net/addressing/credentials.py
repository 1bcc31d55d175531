"""Client credentials, from the arguments of `connect` or from the environment (S4, S5).

Arguments take precedence. Secrets are sent only over TLS, and only to a peer with a node certificate. The PEM files are
read for each connection, so rotated files take effect with the next one.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from typing import NamedTuple

from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing.files import read_bytes, read_text
from kvclient.net.addressing.tls import Channel, make_context, role_in

VARIABLES = ("KVNODE_CA", "KVNODE_CERT", "KVNODE_KEY", "KVNODE_TOKEN", "KVNODE_TOKEN_FILE")
_PEM_EXPECTED = "expected PEM files, and for a certificate its matching unencrypted key (key=..., KVNODE_KEY)"
ZONE_CHARACTERS_MAX = 64
File = str | os.PathLike[str]


class Credentials(NamedTuple):
    """Paths of the CA, certificate and key files (PEM), and a token. Each may be empty."""

    ca: str = ""
    cert: str = ""
    key: str = ""
    token: str = ""

    def __repr__(self) -> str:
        """Return a representation without the token, because debuggers and error trackers display variables."""
        return f"Credentials(ca={self.ca!r}, cert={self.cert!r}, key={self.key!r}, has_token={bool(self.token)})"

    def context(self) -> ssl.SSLContext | None:
        """Return the TLS context, or None if no CA is set. Raises ConfigError."""
        try:
            for file in filter(os.path.isfile, self[:3]):
                read_bytes(file)  # OpenSSL would read a file of any size
            return make_context(ssl.PROTOCOL_TLS_CLIENT, self.ca, self.cert, self.key) if self.ca else None
        except OSError as error:
            files = ", ".join(filter(None, self[:3]))
            why = _PEM_EXPECTED if isinstance(error, ssl.SSLError) else error.strerror
            raise ConfigError(f"cannot set up TLS from {files}: {why}") from error

    def wrap_tls(self, inner: asyncio.Protocol) -> asyncio.Protocol:
        """Return `inner` wrapped in TLS, or unchanged if no CA is set. Raises ConfigError."""
        context = self.context()
        return inner if context is None else Channel(inner, context, check_node_uri)

    @property
    def hello_fields(self) -> dict[str, str]:
        """The credential fields to send in HELLO."""
        return {"token": self.token} if self.token else {}


class _WithFields(Credentials):
    """Credentials with further fields for each of the client's handshakes, such as its zone (R126)."""

    fields: dict[str, str]

    @property
    def hello_fields(self) -> dict[str, str]:
        return self.fields


def with_field(credentials: Credentials, name: str, value: str) -> Credentials:
    """Return `credentials` with a further field for HELLO, or unchanged if `value` is empty."""
    if not value:
        return credentials
    extended = _WithFields(*credentials)
    extended.fields = {**credentials.hello_fields, name: value}
    return extended


ANONYMOUS = Credentials()


def check_node_uri(uri: str) -> str:
    """Return "" if `uri`, from the server's certificate, identifies a node, otherwise the reason to reject it."""
    return "" if role_in(uri) == "node" else f"its certificate is not a node certificate ({uri or 'no kvnode URI'})"


def find(ca: File = "", cert: File = "", key: File = "", token: str = "", *, known_ca: str = "") -> Credentials:
    """Build credentials from the arguments, falling back to the environment and then to `known_ca`.

    `known_ca` is the CA path from the cluster file. Raises InvalidRequest or ConfigError.
    """
    given = [os.fspath(value) for value in (cert, key, token)]
    if not any(given):
        given = [os.environ.get(name, "") for name in VARIABLES[1:4]]
        given[2] = given[2] or token_in_file("KVNODE_TOKEN_FILE")
    found = Credentials(os.fspath(ca) or os.environ.get("KVNODE_CA", "") or known_ca, *given)
    if any(given) and not found.ca:
        raise InvalidRequest("a certificate or a token requires TLS: pass ca=..., or set KVNODE_CA")
    found.context()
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


def token_in_file(variable: str) -> str:
    """Read a token from the file named by an environment variable; return "" if it is unset. Raises ConfigError."""
    if not (file := os.environ.get(variable)):
        return ""
    try:
        token = read_text(file).strip()
    except OSError as error:
        raise ConfigError(f"{variable} is {file}, which cannot be read: {error.strerror}") from error
    except ConfigError as error:
        raise ConfigError(f"{variable} is {file}, but {error}") from error
    if not token:  # a user who names a token file does not intend to connect anonymously
        raise ConfigError(f"{variable} is {file}, which contains no token: expected one line of text")
    return token
