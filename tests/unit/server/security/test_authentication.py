"""Which links are closed when a certificate expires (S7)."""

from __future__ import annotations

import ssl
from types import SimpleNamespace
from typing import Any

import pytest

from kvnode.config import local
from kvnode.server.security.audit import Audit
from kvnode.server.security.authentication import Authenticator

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
