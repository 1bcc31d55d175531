"""Runs the frameworks' own tests on the backends. pip downloads them, in the versions of the lock file.

The tests of `limits` that depend on the machine's speed, and most of Celery's, run only with `KVNODE_UPSTREAM=all`.
"""

from __future__ import annotations

import faulthandler
import os
import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.applications import APPS, redis_server, require, unavailable, url_of
from support.real_clusters import ROOT, RealCluster

pytestmark = pytest.mark.extras

RUNS_ALL = os.environ.get("KVNODE_UPSTREAM") == "all"
CANVAS_SAMPLE = ("test_add_to_chord", "test_nested_chord_group_chain_group_tail", "test_error_propagates_from_chord2")


def download(project: str, directory: Path, *, has_own_builder: bool = False) -> Path:
    """Unpack a project's source distribution without its package, so that its tests use the installed one.

    pip builds the metadata of what it downloads, for which some projects need a tool that is not in the lock file.
    """
    require(project)
    lock = (ROOT / ".ci/requirements.lock").read_text()
    locked = re.search(rf"^{project}==.*\n(?: +--hash.*\n)+", lock, re.MULTILINE)
    assert locked is not None
    (directory / "locked.txt").write_text(locked[0])
    options = ["--no-deps", f"--no-binary={project}", "--require-hashes", "-r", "locked.txt"]
    options += [] if has_own_builder else ["--no-build-isolation"]
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", *options]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=400, check=False)
    if done.returncode:
        unavailable(f"pip could not download the source distribution of {project}: {done.stderr}")
    wanted = r"tests/(?:cache|sessions_tests)/\w+\.py" if project == "django" else r"(?:t|tests)/[\w/]+\.py"
    with tarfile.open(next(directory.glob("*.tar.gz"))) as archive:
        for member in archive:
            if found := re.fullmatch(rf"[^/]+/({wanted})", member.name):
                (directory / found[1]).parent.mkdir(parents=True, exist_ok=True)
                (directory / found[1]).write_bytes(archive.extractfile(member).read())
    return directory


def run(*arguments: str | Path, cwd: Path, **environment: str) -> str:
    """Run Python with `cwd` on its path, and return its output if it succeeds."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    path = os.pathsep.join((str(cwd), os.environ.get("PYTHONPATH", "")))
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=cwd,
        env=inherited | environment | {"PYTHONPATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=3600 if RUNS_ALL else 400,
        check=False,
    )
    print(done.stdout)
    assert done.returncode == 0
    return done.stdout


def count_passed(*arguments: str, cwd: Path, **environment: str) -> int:
    """Run pytest without this project's configuration and plugins."""
    (cwd / "pytest.ini").write_text("[pytest]\npython_classes = Test* test_*\nasyncio_mode = auto\n")
    options = ("-q", "-rfEs", "--tb=short", "--disable-warnings", "-p", "pytest_asyncio.plugin")
    output = run("-m", "pytest", *options, *arguments, cwd=cwd, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **environment)
    return int(re.findall(r"(\d+) passed", output)[-1])


def test_djangos_own_cache_and_session_tests_pass(tmp_path: Path, shared_cluster: RealCluster) -> None:
    output = run(APPS / "django_suite.py", url_of(shared_cluster), cwd=download("django", tmp_path) / "tests")
    assert int(re.search(r"Ran (\d+) tests", output)[1]) >= 120
    assert "OK (skipped=3)" in output  # the tests of culling


def test_cachelibs_own_tests_of_its_redis_cache_pass(tmp_path: Path, shared_cluster: RealCluster) -> None:
    tests = download("cachelib", tmp_path, has_own_builder=True) / "tests"
    shutil.copy(APPS / "cachelib_suite.py", tests)
    (tests / "xprocess.py").write_text("ProcessStarter = object\n")  # it starts the servers of other backends
    chosen = () if RUNS_ALL else ("-k", "not test_expiration")  # each of its four cases sleeps for 4 s
    assert count_passed("cachelib_suite.py", *chosen, cwd=tests, KVNODE_URL=f"{url_of(shared_cluster)}/cachelib") >= 80


def test_the_own_storage_and_strategy_tests_of_limits_pass(tmp_path: Path, shared_cluster: RealCluster) -> None:
    source = download("limits", tmp_path, has_own_builder=True)
    shutil.copy(APPS / "limits_suite.py", source / "tests/conftest.py")
    files = [f"tests/{kind}test_{name}.py" for kind in ("", "aio/") for name in ("storage", "strategy")]
    chosen = (
        ["tests/integration"] if RUNS_ALL else ["-k", "test_storage_ or custom_amount or varying_cost or huge_cost"]
    )
    assert count_passed(*files, *chosen, cwd=source, KVNODE_URL=f"{url_of(shared_cluster)}/limits") >= 14


@pytest.fixture
def redis_port(tmp_path: Path) -> Iterator[int]:
    """The port of a Redis server, which Celery's tests need as their broker and for their own notes."""
    with redis_server(tmp_path) as port:
        yield port


def test_celerys_own_canvas_tests_pass(tmp_path: Path, shared_cluster: RealCluster, redis_port: int) -> None:
    if RUNS_ALL:
        faulthandler.cancel_dump_traceback_later()  # they take about as long as pytest allows for one test
    source = download("celery", tmp_path)
    shutil.copy(APPS / "celery_suite.py", source / "conftest.py")
    suite = source / "t/integration/test_canvas.py"
    # Many tests skip themselves unless the backend's URL is that of Redis.
    text, count = re.subn(r"""(result_backend\.startswith\(\(?)['"]redis['"]""", r'\1"kvnode"', suite.read_text())
    assert count > 50
    suite.write_text(text)
    passed = count_passed(
        str(suite),
        *(() if RUNS_ALL else ("-k", " or ".join(CANVAS_SAMPLE))),
        cwd=source,
        TEST_BACKEND=f"{url_of(shared_cluster)}/celery",
        TEST_BROKER=f"redis://127.0.0.1:{redis_port}",
        REDIS_HOST="127.0.0.1",
        REDIS_PORT=str(redis_port),
        C_FORCE_ROOT="1",
    )
    assert passed >= (215 if RUNS_ALL else len(CANVAS_SAMPLE))
