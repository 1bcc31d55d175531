"""Authenticate nodes and users by certificates and tokens, and local clients by their account (S1, S4-S7, S17).

Tokens are 256 random bits, so plain SHA-256 is as safe as a slow password hash, and the timing of a lookup reveals
nothing about other tokens.

See also `kvnode.core.acl` for authorization, and `kvnode.server.cluster.identity`, which checks that a node still has
the same data directory (R1).
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from typing import Any, cast

from kvclient.net.addressing.tls import certificate_uri, make_uri
from kvclient.wire.codes import CONNECTION_LOST, DENIED
from kvclient.wire.handshake import HelloFields
from kvnode.config import Config
from kvnode.core.acl import User, make_user
from kvnode.server.net.connection import SocketLink
from kvnode.server.security.audit import Anonymous, Audit
from kvnode.server.security.user_certificates import UserCertificates
from kvnode.util.accounts import CALLER_GONE, AccountCheck

_REMEDY = "pass ca=... with cert=... and key=..., or token=... (docs/how-to/secure.md)"
_TOKEN_ID_DIGITS = 8


class DeniedError(Exception):
    """Authentication failed; the message gives the reason."""


class Authenticator:
    """Authenticates the first message (HELLO) of each connection before any other component handles it."""

    def __init__(
        self,
        config: Config,
        audit: Audit,
        trusts: Callable[[Mapping[str, Any]], bool],
        accounts: AccountCheck | None = None,
    ) -> None:
        """Create an authenticator that accepts the users listed in `config`.

        `trusts` returns whether the CA that signed a certificate is still in the node's CA file. TLS checks this only
        during the handshake, and the operator may remove a CA while a connection is open.
        """
        self._cluster = config.cluster_name
        self._audit = audit
        self._trusts = trusts
        self._accounts = accounts
        self._requires_user = config.security.clients == "users"
        self._by_uri: dict[str, User] = {}
        self._by_digest: dict[str, User] = {}
        self.certificates = UserCertificates()
        self.load_users(config)

    def load_users(self, config: Config) -> None:
        """Replace the set of accepted users with those of `config`."""
        users = [
            (settings, make_user(name, [(rule.do, rule.store, rule.prefix) for rule in settings.may]))
            for name, settings in config.users.items()
        ]
        self._by_uri = {make_uri(self._cluster, "user", user.name): user for _, user in users}
        self._by_digest = {digest: user for settings, user in users for digest in settings.token_sha256}
        self.certificates.keep_only(config.users)

    def authenticate(self, link: SocketLink, hello: HelloFields) -> str:
        """Authenticate a HELLO, and return the reason for rejecting it or "" on success.

        On success, `link.user` is set for a client.
        """
        try:
            self._check_issuer(link)
            if hello["role"] == "node":
                self._check_node(link, hello["name"])
            else:
                hello["token"] = hash_token(hello.get("token", ""))  # keep only the hash of the token from here on
                self._identify(link)
        except DeniedError as denied:
            self._audit.refuse("refused", link, str(denied))
            return str(denied)
        if link.user:
            self._audit.note("admitted", link, **_token_field(link))
            self.certificates.note(link.user.name, link.certificate)
        return ""

    def check_account(self, link: SocketLink, admit: Callable[[], None]) -> None:
        """Call `admit`, now or later, if the client's account may connect, and otherwise close the link.

        A node needs no such check, because it has proved itself with a private key.
        """
        if self._accounts is None:
            admit()
            return

        def finish(refusal: asyncio.Future[str]) -> None:
            if not link.is_open:
                return
            why_not = refusal.result()
            if why_not is CALLER_GONE:  # no denial to log: a node that resumes after a pause finds many of these
                link.close(CONNECTION_LOST, why_not)
            elif why_not:
                self._audit.refuse("refused", link, why_not)
                link.close(DENIED, why_not)
            else:
                admit()

        refusal = self._accounts.refusal(*link.ends)
        if refusal.done():
            finish(refusal)
        else:
            refusal.add_done_callback(finish)

    def identify_scraper(self, address: str, certificate: Mapping[str, Any], token: str, is_tls: bool) -> User | None:
        """Return the user who calls the metrics port (S14). For an unknown caller, log the refusal and return None."""
        try:
            user = self._user(certificate_uri(certificate), hash_token(token), is_tls)
        except DeniedError as denied:
            self._audit.refuse("refused", Anonymous(address), f"/metrics: {denied}")
            return None
        self.certificates.note(user.name, certificate)
        return user

    def reauthenticate(self, links: Iterable[SocketLink], now_s: float) -> None:
        """Close the links that would no longer pass authentication. `now_s` is this machine's Unix time.

        Links between nodes stay open when a certificate expires. All node certificates expire together, so closing
        those links would stop the whole cluster at once.
        """
        for link in links:
            try:
                self._check_issuer(link)
                if link.kind == "client":
                    _check_time(link.certificate, now_s)
                    self._identify(link)
            except DeniedError as denied:
                self._audit.refuse("refused", link, str(denied), **_token_field(link))
                link.close(DENIED, str(denied))

    def _check_issuer(self, link: SocketLink) -> None:
        if not self._trusts(link.certificate):
            raise DeniedError("the node does not trust the CA that signed this certificate; get a new certificate")

    def _check_node(self, link: SocketLink, name: str) -> None:
        uri = certificate_uri(link.certificate)
        if uri != make_uri(self._cluster, "node", name):
            raise DeniedError(f"node {name!r:.80} must present its own certificate, but presented {uri or 'none'}")

    def _identify(self, link: SocketLink) -> None:
        """Authenticate a client and set `link.user`, which is None (unrestricted) if authentication is disabled."""
        uri = certificate_uri(link.certificate)
        digest = cast(HelloFields, link.greeting)["token"]
        link.user = self._user(uri, digest, link.is_tls) if self._requires_user else None

    def _user(self, uri: str, digest: str, is_tls: bool) -> User:
        """Return the user that a certificate URI, a token hash or both identify. Pass "" for one that is absent.

        Raises DeniedError without TLS, or unless they identify exactly one user.
        """
        if not is_tls:
            raise DeniedError(f"this cluster requires TLS; {_REMEDY}")
        if not (uri or digest):
            raise DeniedError(f"this cluster requires authentication; {_REMEDY}")
        users: set[User | None] = set()  # None stands for a certificate or a token that matches no user
        if uri:
            users.add(self._by_uri.get(uri))
        if digest:
            users.add(self._by_digest.get(digest))
        if len(users) > 1:
            raise DeniedError("the certificate and the token do not belong to the same user; send only one of them")
        if (user := users.pop()) is None:
            raise DeniedError(
                f"no user in the cluster file matches {f'the certificate {uri}' if uri else 'this token'}"
            )
        return user


def _check_time(certificate: Mapping[str, Any], now_s: float) -> None:
    if certificate and ssl.cert_time_to_seconds(certificate["notAfter"]) < now_s:
        raise DeniedError(f"this certificate expired on {certificate['notAfter']}; renew it with `kvnode certs`")


def _token_field(link: SocketLink) -> dict[str, str]:
    """Return the audit field that names the token with which a user has logged in, if it has sent one.

    A token that was never accepted gets no name, because it could be a weak password that its hash would give away.
    """
    digest = cast(HelloFields, link.greeting)["token"] if link.user else ""
    return {"token_id": token_id(digest)} if digest else {}


def token_id(digest: str) -> str:
    """Return a token's name in the audit log. It is the start of its hash, so the cluster file shows it too."""
    return digest[:_TOKEN_ID_DIGITS]


def hash_token(token: str) -> str:
    """Return the SHA-256 of a token in hex, as stored in the cluster file, or "" for an empty token."""
    return sha256(token.encode()).hexdigest() if token else ""
