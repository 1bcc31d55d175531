"""A TLS layer for asyncio connections, and the URIs that identify nodes and users in certificates.

A `Channel` sits between a transport and a protocol. It buffers only what is written before the handshake completes, so
write buffer sizes, flow control and closing behave as they do without TLS. asyncio's own TLS is not used, because it
reports an empty write buffer with 60 MiB pending, and does not report failed handshakes to the protocol.
"""

from __future__ import annotations

import asyncio
import errno
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NoReturn, cast
from urllib.parse import quote

FIRST_BYTE: Final = 0x16
"""The first byte of a TLS handshake, which distinguishes a TLS connection from a plaintext one.

No valid plaintext frame starts with this byte, because its length prefix would then exceed 350 MiB.
"""
_RECORD_BYTES: Final = 16 * 1024
_PLAIN: Final = ("WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE")
"""OpenSSL's error reasons for input that is not TLS."""


class TlsError(ConnectionError):
    """The TLS handshake or a TLS record failed. The message describes what is wrong with the peer."""


def make_uri(cluster: str, role: str, name: str) -> str:
    """Return the certificate URI that identifies a node or a user of a cluster."""
    return f"kvnode://{quote(cluster, safe='')}/{role}/{name}"


def certificate_uri(certificate: Mapping[str, Any] | None) -> str:
    """Return the kvnode:// URI of a verified certificate, or "" if there is no certificate or no such URI."""
    names = (certificate or {}).get("subjectAltName", ())
    return next((text for kind, text in names if kind == "URI" and text.startswith("kvnode://")), "")


def role_in(uri: str) -> str:
    """Return the role in a certificate URI: "node" or "user"."""
    return (uri.split("/") + [""] * 4)[3]


def make_context(role: int, ca: str, cert: str = "", key: str = "") -> ssl.SSLContext:
    """Create a client or server TLS context from the paths of PEM files. Raises OSError or SSLError."""
    context = ssl.SSLContext(role)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the certificate's URI identifies the node, at whatever address
    # with all of its groups enabled, OpenSSL 3.0 takes three times as long to negotiate
    context.set_ecdh_curve("prime256v1")
    context.load_verify_locations(ca)
    if cert:
        context.load_cert_chain(cert, key or None, password=refuse_password)
    return context


def refuse_password() -> NoReturn:
    """Raise OSError. OpenSSL calls this for an encrypted key, where it would otherwise prompt on the terminal."""
    raise OSError(errno.EINVAL, "the private key is encrypted with a password; use an unencrypted copy")


class Channel(asyncio.Protocol):
    """The TLS layer of one connection, which sits between an asyncio transport and a protocol.

    The transport sees it as a protocol, and the protocol sees it as a transport.
    """

    def __init__(
        self,
        protocol: asyncio.Protocol,
        context: ssl.SSLContext,
        check_peer: Callable[[str], str] = lambda uri: "",
        *,
        is_server: bool = False,
    ) -> None:
        """Wrap `protocol` in TLS.

        `check_peer` is called with the URI in the peer's certificate before any application data is sent. It returns
        the reason to reject the peer, or "" to accept it.
        """
        self._protocol = protocol
        self._check_peer = check_peer
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=is_server)
        self._is_established = self._has_ended = self._is_shut = False
        self._early: list[bytes] = []
        self._error: TlsError | None = None
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Attach to the transport and start the handshake."""
        self.attach(transport)
        self._protocol.connection_made(cast(asyncio.Transport, self))
        self._handshake()

    def attach(self, transport: asyncio.BaseTransport) -> None:
        """Attach this TLS layer to `transport`. Flow control and closing need no TLS, so they are passed through."""
        self._transport = transport = cast(asyncio.Transport, transport)
        self.get_write_buffer_size = transport.get_write_buffer_size
        self.set_write_buffer_limits = transport.set_write_buffer_limits
        self.pause_reading = transport.pause_reading
        self.resume_reading = transport.resume_reading
        self.close = transport.close
        self.abort = transport.abort
        self.pause_writing, self.resume_writing = self._protocol.pause_writing, self._protocol.resume_writing  # type: ignore[method-assign]
        self.eof_received = self._protocol.eof_received  # type: ignore[method-assign]

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return `peercert` (once verified) and `ssl_object` as asyncio's TLS does; delegate other names."""
        if name == "peercert":
            return self._tls.getpeercert() if self._is_established else default
        return self._tls if name == "ssl_object" else self._transport.get_extra_info(name, default)

    def write(self, data: bytes) -> None:
        """Encrypt and send `data`, or buffer it until the peer has been verified."""
        if self._is_established:
            self._tls.write(data)
            self._transport.write(self._out.read())
        else:
            self._early.append(data)

    def write_eof(self) -> None:
        """Close the write side after everything written so far has been sent."""
        self._has_ended = True
        if self._is_established:
            self._is_shut = True
            self._transport.write_eof()

    def data_received(self, data: bytes) -> None:
        """Advance the handshake, or decrypt the received bytes and pass them to the protocol."""
        self._in.write(data)
        if not self._is_established:
            self._handshake()
        if self._is_established and (plain := self._decrypt()):
            self._protocol.data_received(plain)

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the protocol, with the TLS error as the cause if there was one."""
        self._protocol.connection_lost(self._error or exc)

    def _decrypt(self) -> bytes:
        parts = []
        try:
            while self._in.pending:
                # end of the TLS stream; any later bytes would stay pending indefinitely
                if not (part := self._tls.read(_RECORD_BYTES)):
                    raise ssl.SSLZeroReturnError
                parts.append(part)
        except ssl.SSLWantReadError:  # an incomplete record, or one without application data
            pass
        except ssl.SSLZeroReturnError:  # the peer sent close_notify
            self._transport.close()
        except ssl.SSLError as error:
            self._fail(describe_error(error))
        self._flush_records()
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _handshake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._fail(describe_error(error))
        else:
            rejection = self._check_peer(certificate_uri(self._tls.getpeercert()))
            self._is_established = not rejection
            if rejection:
                self._fail(rejection)
        self._flush_records()
        if self._is_established:
            early, self._early = self._early, []
            for data in early:
                self.write(data)
            if self._has_ended:
                with suppress(OSError):  # the peer has reset the connection, which the transport will report
                    self.write_eof()

    def _flush_records(self) -> None:
        """Send the pending TLS handshake and alert records.

        The peer can cause such records at any time. After `write_eof` they are dropped, because writing them would
        raise an error.
        """
        if self._out.pending and (data := self._out.read()) and not self._is_shut:
            self._transport.write(data)

    def _fail(self, text: str) -> None:
        """Send any pending TLS alert, and close the connection without sending further data."""
        self._error = TlsError(text)
        self._is_established = False
        self._flush_records()
        self._transport.close()


def describe_error(error: ssl.SSLError) -> str:
    """Return a readable description of a TLS error, phrased in terms of the peer."""
    reason = error.reason or str(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate failed verification: {error.verify_message}"
    if reason in _PLAIN:
        return "it does not use TLS"
    if "ALERT" in reason:
        return f"it rejected our certificate, or requires one ({reason.lower().replace('_', ' ')})"
    return f"TLS failed: {reason.lower().replace('_', ' ')}"
