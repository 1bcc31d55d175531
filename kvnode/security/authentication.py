"""Who may come in, and as whom (S1, S4, S5, S7).

Decides: what proves that somebody is a node, or a user of the cluster file.  Leaves to others: what a user may do
(`core.access`), TLS (`credentials`), and whether a node is the one that it was (R1: `cluster.identities`).

Tokens are 256 random bits, so their plain SHA-256 is as good as a slow hash, and how long it takes to find one tells
nothing of others.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from typing import Any

from kvclient.net.tls import certificate_uri, make_uri
from kvclient.wire.messages import DENIED, check_fields
from kvnode.config import Config
from kvnode.core.acl import User, make_user
from kvnode.net.connection import Link
from kvnode.security.audit import Audit, Stranger

_HOW = "give ca=... with cert=... and key=..., or token=... (docs/security.md)"


class DeniedError(Exception):
    """This one may not come in; the text is one sentence."""


class Authenticator:
    """Judges the HELLO of everybody, before anything else looks at it."""

    def __init__(self, config: Config, audit: Audit, trusts: Callable[[Mapping[str, Any]], bool]) -> None:
        """`trusts` says whether the CA of a certificate counts now: TLS went by those of when the link began."""
        self._cluster, self._audit, self._trusts = config.cluster_name, audit, trusts
        self._is_asked = config.security.clients == "users"
        self._by_uri: dict[str, User] = {}
        self._by_digest: dict[str, User] = {}
        self.go_by(config)

    def go_by(self, config: Config) -> None:
        """Let the users of a cluster file in from now on, and no others."""
        users = [
            (settings, make_user(name, [(rule.do, rule.store, rule.prefix) for rule in settings.may]))
            for name, settings in config.users.items()
        ]
        self._by_uri = {make_uri(self._cluster, "user", user.name): user for _, user in users}
        self._by_digest = {digest: user for settings, user in users for digest in settings.token_sha256}

    def refusal(self, link: Link, hello: dict[str, Any]) -> str:
        """Return why somebody may not come in as what he says, or ""; a client's link has its `user` then."""
        try:
            self._check_issuer(link)
            if hello["role"] == "node":
                self._check_node(link, hello["name"])
            else:
                check_fields("HELLO", {"token": "", **hello}, {"token": str})
                hello["token"] = hash_token(hello.get("token", ""))  # the token itself is nowhere from here on
                self._recognize(link)
        except DeniedError as denied:
            self._audit.refuse("refused", link, str(denied))
            return str(denied)
        if link.user:
            self._audit.note("admitted", link)
        return ""

    def lets_scrape(self, address: str, certificate: Mapping[str, Any], token: str, is_sealed: bool) -> bool:
        """Return whether somebody at the metrics port is a user (S14); why not goes to the audit log."""
        try:
            self._user(certificate_uri(certificate), hash_token(token), is_sealed)
        except DeniedError as denied:
            self._audit.refuse("refused", Stranger(address), f"/metrics: {denied}")
            return False
        return True

    def judge_again(self, links: Iterable[Link], now_s: float) -> None:
        """End the links of those who would not be let in any more; `now_s` is this machine's Unix time.

        A node's link outlasts its certificate: those of all nodes end together, and a cluster would stop at a stroke.
        """
        for link in links:
            try:
                self._check_issuer(link)
                if link.kind == "client":
                    _check_time(link.certificate, now_s)
                    self._recognize(link)
            except DeniedError as denied:
                self._audit.refuse("refused", link, str(denied))
                link.close(DENIED, str(denied))

    def _check_issuer(self, link: Link) -> None:
        if not self._trusts(link.certificate):
            raise DeniedError("the CA that has signed this certificate is not in the node's file of CAs: get a new one")

    def _check_node(self, link: Link, name: str) -> None:
        uri = certificate_uri(link.certificate)
        if uri != make_uri(self._cluster, "node", name):
            raise DeniedError(f"who says that he is node {name!r:.80} has to prove it, and shows {uri or 'nothing'}")

    def _recognize(self, link: Link) -> None:
        """Find out who a client is; None: nobody is asked, and everybody may do everything."""
        uri, digest = certificate_uri(link.certificate), link.stats["token"]
        link.user = self._user(uri, digest, link.is_sealed) if self._is_asked else None

    def _user(self, uri: str, digest: str, is_sealed: bool) -> User:
        """Return who shows a certificate with this URI, or a token with this digest ("": none)."""
        if not is_sealed:
            raise DeniedError(f"this cluster is used over TLS only: {_HOW}")
        if not (uri or digest):
            raise DeniedError(f"this cluster asks who its clients are: {_HOW}")
        shown = {self._by_uri.get(uri)} if uri else set()
        shown |= {self._by_digest.get(digest)} if digest else set()
        if len(shown) > 1:
            raise DeniedError("the certificate and the token are not of the same user: show one of them")
        if (user := shown.pop()) is None:
            raise DeniedError(f"no [users.*] of the cluster file has {f'the name of {uri}' if uri else 'this token'}")
        return user


def _check_time(certificate: Mapping[str, Any], now_s: float) -> None:
    if certificate and ssl.cert_time_to_seconds(certificate["notAfter"]) < now_s:
        raise DeniedError(f"this certificate has expired on {certificate['notAfter']}: `kvnode certs` makes a new one")


def hash_token(token: str) -> str:
    """Return what the cluster file has of a token; "" of none."""
    return sha256(token.encode()).hexdigest() if token else ""
