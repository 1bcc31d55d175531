"""Which links are admitted or closed, and what the audit log says about them (S7, S12, S17)."""

from __future__ import annotations

import logging
import os
import ssl
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from support.accounts import OTHER_UID

from kvclient.net.addressing.socket_owners import CLOSED
from kvclient.wire import codes
from kvnode.config import local
from kvnode.config.security import SecurityConfig, UserConfig
from kvnode.server.security.audit import Audit
from kvnode.server.security.authentication import Authenticator, hash_token
from kvnode.util.accounts import AccountCheck

ENDS = "Jan  5 09:00:00 2030 GMT"


@pytest.mark.parametrize(("kind", "late_s", "ends"), [("client", -1, False), ("client", 1, True), ("node", 1, False)])
def test_only_client_links_are_closed_when_their_certificate_expires(kind: str, late_s: int, ends: bool) -> None:
    closed: list[str] = []
    link: Any = SimpleNamespace(
        kind=kind, certificate={"notAfter": ENDS}, greeting={"token": ""}, user=None, address=""
    )
    link.close = lambda code, reason: closed.append(reason)
    authenticator = Authenticator(local(1), Audit("off", lambda: 0.0), lambda certificate: True)
    authenticator.reauthenticate([link], ssl.cert_time_to_seconds(ENDS) + late_s)
    assert [f"expired on {ENDS}" in reason for reason in closed] == [True] * ends


@pytest.mark.parametrize(
    ("owner", "is_open", "expected"),
    [
        (os.geteuid(), True, ["admitted"]),
        (OTHER_UID, True, ["logged", codes.DENIED]),
        (CLOSED, True, [codes.CONNECTION_LOST]),
        (os.geteuid(), False, []),
    ],
    ids=["the owner", "another account", "a client that gave up", "a link that ended meanwhile"],
)
async def test_a_client_waits_for_a_slow_check_of_its_account(owner: int, is_open: bool, expected: list[str]) -> None:
    """S17."""
    events: list[str] = []
    link: Any = SimpleNamespace(ends=(("127.0.0.1", 1), ("127.0.0.1", 2)), is_open=is_open)
    link.close = lambda code, reason: events.append(code)
    audit: Any = SimpleNamespace(refuse=lambda *_: events.append("logged"))
    accounts = AccountCheck(lambda *_: owner, "")
    Authenticator(local(1), audit, bool, accounts).check_account(link, lambda: events.append("admitted"))
    await accounts.refusal(*link.ends)  # the checks end in order
    assert events == expected


def test_the_audit_log_tells_a_users_tokens_apart_and_names_no_unknown_one(caplog: Any) -> None:
    caplog.set_level(logging.INFO)
    old, new = hash_token("old"), hash_token("new")
    config = replace(local(1), security=SecurityConfig("users"), users={"shop": UserConfig(token_sha256=(old, new))})
    authenticator = Authenticator(config, Audit("access", lambda: 0.0), lambda certificate: True)
    links: list[Any] = []
    for token in ("old", "new", "guess"):
        link: Any = SimpleNamespace(kind="client", certificate={}, user=None, address="", is_tls=True, close=print)
        link.greeting = {"role": "client", "token": token}
        if not authenticator.authenticate(link, link.greeting):
            links.append(link)
    authenticator.load_users(replace(config, users={"shop": UserConfig(token_sha256=(new,))}))
    authenticator.reauthenticate(links, 0)
    assert [(record.audit["event"], record.audit.get("token_id")) for record in caplog.records] == [
        ("admitted", old[:8]),
        ("admitted", new[:8]),
        ("refused", None),
        ("refused", old[:8]),
    ]
