"""The contents and the rate limit of the audit log (S12)."""

from __future__ import annotations

import json
import logging

import pytest
from unit.fakes import manual_runtime

from kvnode.core.acl import make_user
from kvnode.server.security.audit import Audit
from kvnode.util import logs


class Client:
    user = make_user("shop", [])
    address = "10.0.0.9"


@pytest.mark.parametrize("form", [logs._Text, logs._Json])
def test_repeated_denials_from_one_address_are_aggregated(
    caplog: pytest.LogCaptureFixture, form: type[logging.Formatter]
) -> None:
    caplog.set_level(logging.INFO)
    runtime, clock, _ = manual_runtime()
    audit = Audit("access", runtime.clock.monotonic_s)
    for _ in range(5):
        audit.refuse("denied", Client(), "no")  # type: ignore[arg-type]
    clock.now_s += 2
    audit.refuse("denied", Client(), "no")  # type: ignore[arg-type]
    lines = [json.loads(form("n1", is_kept=True).format(record)) for record in caplog.records]  # type: ignore[call-arg]
    assert [line.pop("time") is not None for line in lines] == [True, True]
    first = {"node": "n1", "event": "denied", "user": "shop", "address": "10.0.0.9", "why": "no"}
    assert lines == [first, first | {"more": 4}]


def test_level_off_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    Audit("off", lambda: 0.0).refuse("denied", Client(), "no")  # type: ignore[arg-type]
    assert not caplog.records


def test_anonymous_denials_do_not_suppress_those_of_a_user_at_the_same_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    audit, anonymous = Audit("access", lambda: 0.0), Client()
    anonymous.user = None  # type: ignore[assignment]
    for client in (anonymous, Client()):
        audit.refuse("denied", client, "no")  # type: ignore[arg-type]
    assert len(caplog.records) == 2
