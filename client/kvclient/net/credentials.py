"""As whom a client comes: what `connect` is told, or its environment (S4, S5).

Decides: which of the two counts, that nothing secret is sent without TLS, and that only a node of the cluster gets to
hear it.  Leaves to others: TLS (`tls`), and what a user may do, which the nodes know.

Files are read for each connection, so new ones count from the next on.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from pathlib import Path
from typing import NamedTuple

from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.tls import Channel, make_context, role_in

VARIABLES = ("KVNODE_CA", "KVNODE_CERT", "KVNODE_KEY", "KVNODE_TOKEN", "KVNODE_TOKEN_FILE")
_PEM_EXPECTED = "PEM files are expected, and with a certificate its own key (key=..., KVNODE_KEY), without a password"
File = str | os.PathLike[str]


class Credentials(NamedTuple):
    """Paths of PEM files, and a token; all may be empty."""

    ca: str = ""
    cert: str = ""
    key: str = ""
    token: str = ""

    def __repr__(self) -> str:
        """Without the token: debuggers and error trackers show the variables of a traceback."""
        return f"Credentials(ca={self.ca!r}, cert={self.cert!r}, key={self.key!r}, has_token={bool(self.token)})"

    def context(self) -> ssl.SSLContext | None:
        """Return what TLS needs, or None if there is to be none.  Raises ConfigError."""
        try:
            return make_context(ssl.PROTOCOL_TLS_CLIENT, self.ca, self.cert, self.key) if self.ca else None
        except OSError as error:
            files = ", ".join(filter(None, self[:3]))
            why = _PEM_EXPECTED if isinstance(error, ssl.SSLError) else error.strerror
            raise ConfigError(f"no TLS can be made of {files}: {why}") from error

    def behind(self, inner: asyncio.Protocol) -> asyncio.Protocol:
        """Return what stands between a link and its transport.  Raises ConfigError."""
        context = self.context()
        return inner if context is None else Channel(inner, context, check_node_uri)

    @property
    def hello_fields(self) -> dict[str, str]:
        """What HELLO says of them."""
        return {"token": self.token} if self.token else {}


ANONYMOUS = Credentials()


def check_node_uri(uri: str) -> str:
    """Return what is wrong with whoever has this URI in his certificate, as the other end of a client's connection."""
    return "" if role_in(uri) == "node" else f"its certificate is that of {uri or 'nobody'}, which is no node"


def find(ca: File = "", cert: File = "", key: File = "", token: str = "", *, known_ca: str = "") -> Credentials:
    """Return what is given, and the rest from the environment; `known_ca` is the cluster file's.  Raises InvalidRequest
    or ConfigError."""
    given = [os.fspath(value) for value in (cert, key, token)]
    if not any(given):
        given = [os.environ.get(name, "") for name in VARIABLES[1:4]]
        given[2] = given[2] or token_in_file("KVNODE_TOKEN_FILE")
    found = Credentials(os.fspath(ca) or os.environ.get("KVNODE_CA", "") or known_ca, *given)
    if any(given) and not found.ca:
        raise InvalidRequest("a certificate or a token is shown over TLS only: give ca=..., or set KVNODE_CA")
    found.context()
    return found


def token_in_file(variable: str) -> str:
    """Return the token in the file that an environment variable names; "" if it is not set.  Raises ConfigError."""
    if not (file := os.environ.get(variable)):
        return ""
    try:
        token = Path(file).read_text("utf-8-sig").strip()
    except OSError as error:
        raise ConfigError(f"{variable} is {file}, which cannot be read: {error.strerror}") from error
    except UnicodeDecodeError:
        token = ""
    if not token:  # who has named a file does not mean to do without
        raise ConfigError(f"{variable} is {file}, which holds no token: one line of text is expected")
    return token
