"""Tests what the framework backends share. The backends themselves are tested in tests/integrations."""

from __future__ import annotations

import subprocess
import sys
from math import inf

import pytest

from kvclient import InvalidRequest
from kvclient.integrations._common import PLAIN_KEY_BYTES, connect, fit_key
from kvclient.wire.values import KEY_BYTES_MAX


@pytest.mark.slow
@pytest.mark.starts_process
def test_the_client_imports_no_framework() -> None:
    program = "import sys, kvclient.sync, kvclient.integrations._common; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert "kvclient.integrations" in loaded
    assert {"cachelib", "celery", "django", "flask", "key_value", "langgraph", "limits"}.isdisjoint(loaded)


@pytest.mark.parametrize("letter", ["a", "é", "清", "😀"])
def test_long_keys_fit_and_stay_distinct(letter: str) -> None:
    keys = {"x" * shift + letter * count for shift in range(4) for count in range(200, 1100, 7)}
    keys |= {fit_key(key) for key in keys}
    fitted = {fit_key(key) for key in keys}
    assert len(fitted) == len(keys)
    assert max(len(key.encode()) for key in fitted) <= KEY_BYTES_MAX
    assert {key for key in keys if len(key.encode()) < PLAIN_KEY_BYTES} <= fitted


@pytest.mark.parametrize(("query", "level"), [("", "strong"), ("?consistency=quorum", "quorum")])
def test_backends_share_a_client_that_is_strong_unless_the_url_says_otherwise(query: str, level: str) -> None:
    kv = connect(f"kvnode://db1/cache{query}")
    assert kv is connect(f"kvnode://db1/cache{query}")
    assert (kv.name, kv._shared._connecting._options.consistency) == ("cache", level)


@pytest.mark.parametrize(
    ("query", "fails_fast", "after_s"),
    [
        ("", True, 5), ("timeout=0.5", True, 0.5), ("connect_timeout=60", True, 60), ("fail_fast_after=off", True, inf),
        ("", False, inf), ("fail_fast_after=2", False, 2),
    ],
)  # fmt: skip
def test_caches_fail_fast_after_one_timeout_by_default(query: str, fails_fast: bool, after_s: float) -> None:
    assert connect(f"kvnode://db1?{query}", fails_fast=fails_fast)._shared._connecting._fail_fast_after_s == after_s


@pytest.mark.parametrize("location", ["redis://:s3cr3t@db1", ["kvnode://:s3cr3t@db1", "kvnode://db2"]])
def test_a_wrong_location_is_rejected_without_showing_it(location: str) -> None:
    with pytest.raises(InvalidRequest, match="the form is kvnode://") as caught:
        connect(location)
    assert "s3cr3t" not in str(caught.value)
