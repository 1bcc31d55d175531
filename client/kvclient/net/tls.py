"""TLS inside a connection, and what a certificate says of who has it.

Decides: how names stand in certificates, and what is wrong when two sides do not come together.  Leaves to others:
which certificates there are, and what whoever has one may do.

A `Channel` stands between a transport and a protocol, each of which takes it for the other.  It holds nothing back but
what is written before the handshake is through: so how much is unsent, who is read and how a connection ends are as
without it.  asyncio's own TLS says that nothing is unsent with 60 MiB waiting, and tells nobody of a failed handshake.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, cast
from urllib.parse import quote

FIRST_BYTE: Final = 0x16
"""With which TLS begins.  A frame would have 350 MiB."""
_RECORD_BYTES: Final = 16 * 1024
_PLAIN: Final = ("WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE")
"""What OpenSSL calls bytes that are no TLS."""


class TlsError(ConnectionError):
    """The two sides do not come together; the text is a clause about the other one."""


def make_uri(cluster: str, role: str, name: str) -> str:
    """Return how a certificate names a node or a user of a cluster."""
    return f"kvnode://{quote(cluster, safe='')}/{role}/{name}"


def certificate_uri(certificate: Mapping[str, Any] | None) -> str:
    """Return whose a verified certificate is, as `uri_of` says it; "" if there is none, or it is nobody's of ours."""
    names = (certificate or {}).get("subjectAltName", ())
    return next((text for kind, text in names if kind == "URI" and text.startswith("kvnode://")), "")


def role_in(uri: str) -> str:
    """Return what somebody is whose URI this is: "node" or "user"."""
    return (uri.split("/") + [""] * 4)[3]


def make_context(role: int, ca: str, cert: str = "", key: str = "") -> ssl.SSLContext:
    """Return what one side of a link needs, from the paths of PEM files.  Raises OSError, of which SSLError is one."""
    context = ssl.SSLContext(role)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the URI says more, whatever the way to a node is
    context.set_ecdh_curve("prime256v1")  # of all groups that it knows, OpenSSL 3.0 takes three times as long to agree
    context.load_verify_locations(ca)
    if cert:
        context.load_cert_chain(cert, key or None, password="")  # else OpenSSL would wait for one at the terminal
    return context


class Channel(asyncio.Protocol):
    """One connection's TLS: a protocol to the transport, and a transport to the protocol."""

    def __init__(
        self,
        protocol: asyncio.Protocol,
        context: ssl.SSLContext,
        judge: Callable[[str], str] = lambda uri: "",
        *,
        is_server: bool = False,
    ) -> None:
        """`judge` is given the URI in the other side's certificate, before that side is told anything, and returns why
        it is not the one that is meant."""
        self._protocol = protocol
        self._judge = judge
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=is_server)
        self._is_through = self._has_ended = self._is_shut = False
        self._early: list[bytes] = []
        self._error: TlsError | None = None
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the handshake; asyncio calls this."""
        self.attach(transport)
        self._protocol.connection_made(cast(asyncio.Transport, self))
        self._shake_hands()

    def attach(self, transport: asyncio.BaseTransport) -> None:
        """Pass on to a transport what has nothing to do with TLS."""
        self._transport = transport = cast(asyncio.Transport, transport)
        self.get_write_buffer_size = transport.get_write_buffer_size
        self.set_write_buffer_limits = transport.set_write_buffer_limits
        self.pause_reading, self.resume_reading = transport.pause_reading, transport.resume_reading
        self.close, self.abort = transport.close, transport.abort
        self.pause_writing, self.resume_writing = self._protocol.pause_writing, self._protocol.resume_writing  # type: ignore[method-assign]
        self.eof_received = self._protocol.eof_received  # type: ignore[method-assign]

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return what asyncio's own TLS does: `peercert`, once that is verified, and `ssl_object`."""
        if name == "peercert":
            return self._tls.getpeercert() if self._is_through else default
        return self._tls if name == "ssl_object" else self._transport.get_extra_info(name, default)

    def write(self, data: bytes) -> None:
        """Send bytes, as soon as the other side has shown who it is."""
        if self._is_through:
            self._tls.write(data)
            self._transport.write(self._out.read())
        else:
            self._early.append(data)

    def write_eof(self) -> None:
        """Send the end behind everything that was written."""
        self._has_ended = True
        if self._is_through:
            self._is_shut = True
            self._transport.write_eof()

    def data_received(self, data: bytes) -> None:
        """Take what the other side has sealed; asyncio calls this."""
        self._in.write(data)
        if not self._is_through:
            self._shake_hands()
        if self._is_through and (plain := self._unsealed()):
            self._protocol.data_received(plain)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell why; asyncio calls this."""
        self._protocol.connection_lost(self._error or exc)

    def _unsealed(self) -> bytes:
        parts = []
        try:
            while self._in.pending:
                if not (part := self._tls.read(_RECORD_BYTES)):  # its end; whatever follows stays pending for ever
                    raise ssl.SSLZeroReturnError
                parts.append(part)
        except ssl.SSLWantReadError:  # half a record, or one that was for TLS itself
            pass
        except ssl.SSLZeroReturnError:  # the other side has said that nothing follows
            self._transport.close()
        except ssl.SSLError as error:
            self._fail(describe_error(error))
        self._send_own()
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _shake_hands(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._fail(describe_error(error))
        else:
            complaint = self._judge(certificate_uri(self._tls.getpeercert()))
            self._is_through = not complaint
            if complaint:
                self._fail(complaint)
        self._send_own()
        if self._is_through:
            early, self._early = self._early, []
            for data in early:
                self.write(data)
            if self._has_ended:
                with suppress(OSError):  # the other side has reset the connection, which the transport will find
                    self.write_eof()

    def _send_own(self) -> None:
        """Send what TLS itself has to say.  The other side can make it speak at any time, also behind our end, where a
        transport would raise."""
        if self._out.pending and (data := self._out.read()) and not self._is_shut:
            self._transport.write(data)

    def _fail(self, text: str) -> None:
        """End the connection; the alert that says why, if there is one, leaves first, and nothing more."""
        self._error, self._is_through = TlsError(text), False
        self._send_own()
        self._transport.close()


def describe_error(error: ssl.SSLError) -> str:
    """Return in words what is wrong with the other side."""
    reason = error.reason or str(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted here: {error.verify_message}"
    if reason in _PLAIN:
        return "it does not speak TLS"
    if "ALERT" in reason:
        return f"it did not accept our certificate, or wants one ({reason.lower().replace('_', ' ')})"
    return f"TLS failed: {reason.lower().replace('_', ' ')}"
