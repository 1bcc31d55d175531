"""Tests the Django cache backend with Django's own tests, and where it promises more than those check."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from applications import APPS, require, unavailable, url_of
from processes import ROOT, RealCluster

import kvclient.sync

pytestmark = [pytest.mark.extras, pytest.mark.slow]


@pytest.fixture
def cache(shared_cluster: RealCluster, request: pytest.FixtureRequest) -> Any:
    """A cache in a store that is named after the test."""
    require("django")
    from kvclient.integrations.django import KvnodeCache

    return KvnodeCache(f"{url_of(shared_cluster)}/{request.node.name}", {})


@pytest.fixture
def upstream_tests(tmp_path: Path) -> Path:
    """The `tests` directory of Django's source distribution, in the version and with the hash of the lock file."""
    require("django")
    locked = re.search(r"^django==.*\n(?: +--hash.*\n)+", (ROOT / ".ci/requirements.lock").read_text(), re.MULTILINE)
    assert locked is not None
    (tmp_path / "django.txt").write_text(locked[0])
    options = ["--no-deps", "--no-binary=django", "--no-build-isolation", "--require-hashes", "-r", "django.txt"]
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=400, check=False)
    if done.returncode:
        unavailable(f"pip could not download Django's source distribution: {done.stderr}")
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        for member in archive:
            if found := re.fullmatch(r"[^/]+/(tests/(?:cache|sessions_tests)/\w+\.py)", member.name):
                (tmp_path / found[1]).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / found[1]).write_bytes(archive.extractfile(member).read())
    return tmp_path / "tests"


def test_djangos_own_cache_and_session_tests_pass(upstream_tests: Path, shared_cluster: RealCluster) -> None:
    done = subprocess.run(
        [sys.executable, APPS / "django_suite.py", url_of(shared_cluster)],
        env=os.environ | {"PYTHONPATH": os.pathsep.join((str(upstream_tests), os.environ["PYTHONPATH"]))},
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    print(done.stderr)
    assert done.returncode == 0
    assert int(re.search(r"Ran (\d+) tests", done.stderr)[1]) >= 120
    assert "OK (skipped=3)" in done.stderr  # the tests of culling


def test_async_methods_work_from_one_loop_after_another(cache: Any) -> None:
    run = asyncio.run
    assert run(cache.aset_many({"a": 1, "b": (2,)})) == []
    assert (run(cache.aadd("a", 5)), run(cache.aadd("c", None))) == (False, True)
    assert run(cache.aget_many(["a", "b", "c", "d"])) == {"a": 1, "b": (2,), "c": None}
    assert (run(cache.atouch("a", None)), run(cache.atouch("d"))) == (True, False)
    assert (run(cache.adelete("a")), run(cache.adelete("a"))) == (True, False)
    run(cache.adelete_many(["b"]))
    assert (run(cache.aget("b", "gone")), run(cache.ahas_key("c"))) == ("gone", True)
    run(cache.aclear())
    assert not run(cache.ahas_key("c"))


async def test_concurrent_async_increments_all_count_and_keep_the_expiry(
    cache: Any, shared_cluster: RealCluster, request: pytest.FixtureRequest
) -> None:
    await cache.aset("hits", 0, 1000)
    async with kvclient.connect(f"{url_of(shared_cluster)}/{request.node.name}?consistency=strong") as kv:
        before = await kv.get("django::1:hits")
        assert sorted(await asyncio.gather(*(cache.aincr("hits") for _ in range(40)))) == list(range(1, 41))
        assert (await kv.get("django::1:hits")).expires_at == before.expires_at is not None


def test_one_of_several_threads_adds_and_one_deletes(cache: Any) -> None:
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda number: cache.add("key", number), range(8))) == 1
        assert sum(threads.map(cache.delete, ["key"] * 8)) == 1


@pytest.mark.filterwarnings("ignore:Cache key")
def test_keys_and_values_that_kvnode_would_refuse_are_stored(cache: Any) -> None:
    values = {"清" * 2000 + "a": True, "清" * 2000 + "b": 2**64, "x\x1flock-queue": b"1", "": float("inf")}
    cache.set_many(values, timeout=10**12)
    assert repr(cache.get_many(values)) == repr(values)
    cache.clear()
    assert cache.get_many(values) == {}


def test_an_overflow_is_not_reported_as_a_missing_key(cache: Any) -> None:
    cache.set("most", 2**63 - 1)
    with pytest.raises(OverflowError):
        cache.incr("most")


def test_clear_leaves_other_keys(cache: Any, shared_cluster: RealCluster, request: pytest.FixtureRequest) -> None:
    with kvclient.sync.connect(f"{url_of(shared_cluster)}/{request.node.name}?consistency=strong") as kv:
        kv.put("stock", 1)
        cache.set("stock", 2)
        cache.clear()
        assert [item.key for item in kv.scan(complete=True)] == ["stock"]
