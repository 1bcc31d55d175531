"""Which links are closed when a certificate expires (S7)."""

from __future__ import annotations

import os
import ssl
from types import SimpleNamespace
from typing import Any

import pytest
from support.accounts import OTHER_UID

from kvclient.net.addressing.socket_owners import CLOSED
from kvclient.wire import codes
from kvnode.config import local
from kvnode.server.security.audit import Audit
from kvnode.server.security.authentication import Authenticator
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
