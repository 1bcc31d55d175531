"""A framework backend takes the options that change a call's guarantees only from its own URL."""

from __future__ import annotations

from typing import Any

import pytest

from kvclient.integrations import _common

WEAK = "consistency=eventual&r=1&w=1&ttl=60&exactly_once=false&max_age=60"


@pytest.fixture
def options_of(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function that returns the options with which a backend with a given URL would connect."""
    monkeypatch.setenv("KVNODE_URL", f"kvnode://db1.invalid?zone=east&{WEAK}")
    monkeypatch.setattr(_common, "_connect", _common._connect.__wrapped__)
    monkeypatch.setattr(_common.sync, "connect", lambda where, **_: where.options)
    return lambda url: _common.connect(url, fails_fast=False)


@pytest.mark.patches
@pytest.mark.parametrize("url", [None, "", "kvnode://", "kvnode:///cache"])
def test_no_weakening_option_is_inherited(options_of: Any, url: str | None) -> None:
    assert options_of(url) == {"consistency": "strong", "zone": "east"}


@pytest.mark.patches
def test_a_backends_own_url_can_still_choose_them(options_of: Any) -> None:
    assert options_of("kvnode:///cache?consistency=eventual") == {"consistency": "eventual", "zone": "east"}
    assert options_of(f"kvnode://db2.invalid?{WEAK}").keys() == set(_common.CALL_DEFAULTS)
