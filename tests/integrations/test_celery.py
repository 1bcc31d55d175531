"""Tests the Celery result backend with a real worker, and its handling of expiry and of the token."""

from __future__ import annotations

import pickle
import re
import runpy
from pathlib import Path
from typing import Any

import pytest
from support.applications import APPS, WAIT_S, require, run_module, url_of, wait_until
from support.real_clusters import ROOT, RealCluster

import kvclient.sync

pytestmark = pytest.mark.extras


@pytest.fixture
def celery() -> Any:
    require("celery")
    import celery

    return celery


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_chord_finishes_once_although_a_node_is_killed_in_the_middle(
    celery: Any, cluster: RealCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pool: str
) -> None:
    (tmp_path / "queue").mkdir()
    monkeypatch.setenv("TASKS_DIRECTORY", str(tmp_path))
    monkeypatch.setenv("TASKS_BACKEND", f"{url_of(cluster)}/results")
    tasks = runpy.run_path(str(APPS / "celery_tasks.py"))
    square, total = tasks["square"], tasks["total"]
    worker = ("celery", "--app", "celery_tasks", "worker", "--pool", pool, "--concurrency", "3", "--without-heartbeat")
    with (
        run_module(*worker, cwd=APPS, environment={}),
        kvclient.sync.connect(f"{url_of(cluster)}/results?consistency=strong") as kv,
    ):
        result = celery.chord(square.s(number) for number in range(80))(total.s())
        failing = celery.chord([square.s(1), square.s("not a number")])
        counter = f"chord-unlock-{result.parent.id}"
        wait_until(lambda: kv.get(counter).value > 0, "the first part of the chord")
        assert kv.get(counter).value <= 20
        (tmp_path / "go").touch()
        cluster.control("kill", "n1")
        assert result.get(timeout=WAIT_S, interval=0.05) == [number * number for number in range(80)]
        with pytest.raises((celery.exceptions.ChordError, TypeError)):
            failing(total.s()).get(timeout=WAIT_S, interval=0.05)
        wait_until(lambda: not kv.exists(counter), "the counter to be deleted")
        stored = list(kv.scan(complete=True))
    assert len((tmp_path / "totals").read_text().splitlines()) == 1
    assert len(stored) > 80
    assert all(item.expires_at is not None for item in stored)


def test_results_expire_as_configured(celery: Any, shared_cluster: RealCluster) -> None:
    app = celery.Celery(backend=url_of(shared_cluster), set_as_current=False)
    app.conf.update(result_expires=None, result_failure_expires=1, result_compression="zlib")
    app.backend.mark_as_done("kept", {"answer": 42})
    app.backend.mark_as_failure("failed", KeyError("key"))
    wait_until(lambda: app.AsyncResult("failed").state == "PENDING", "the failure to expire")
    assert app.AsyncResult("kept").get(timeout=WAIT_S) == {"answer": 42}
    app.AsyncResult("kept").forget()
    assert app.AsyncResult("kept").state == "PENDING"


def test_the_settings_of_the_guide_follow_the_variable_and_hide_its_token(celery: Any, monkeypatch: Any) -> None:
    from kvclient.integrations import celery as integration

    monkeypatch.setattr(integration, "connect", lambda url, **options: None)
    monkeypatch.setenv("KVNODE_URL", "kvnode://:s3cr3t@db1:1,db2:2?zone=east")
    (program,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/use-celery.md").read_text(), re.DOTALL)
    settings: dict[str, Any] = {}
    exec(program, {}, settings)
    app = celery.Celery(config_source=settings, set_as_current=False)
    assert app.backend.as_uri() == "kvnode://db1:1,db2:2/results"
    assert "s3cr3t" not in app.bugreport()


@pytest.mark.parametrize("url", ["kvnode://db1/results?token=s3cr3t", "kvnode:///results?zone=east&token=s3cr3t"])
def test_a_token_that_celery_report_would_print_is_refused(celery: Any, monkeypatch: Any, url: str) -> None:
    from kvclient.integrations import celery as integration

    monkeypatch.setattr(integration, "connect", lambda url, **options: None)
    with pytest.raises(kvclient.InvalidRequest, match="celery report") as refused:
        celery.Celery(backend=url, set_as_current=False).backend.as_uri()
    assert "s3cr3t" not in str(refused.value)

    monkeypatch.setenv("KVNODE_URL", "kvnode://db1/results?token=s3cr3t")
    app = celery.Celery(backend="kvnode://", set_as_current=False)
    assert pickle.loads(pickle.dumps(app.backend)).as_uri() == "kvnode://db1:7401/results"
    assert "s3cr3t" not in app.bugreport()


def test_the_banner_does_not_show_the_token(celery: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from kvclient.integrations import celery as integration

    monkeypatch.setattr(integration, "connect", lambda url, **options: None)
    monkeypatch.setenv("KVNODE_URL", url := "kvnode://:s3cr3t@db1:1,db2:2/results")
    app = celery.Celery(backend="kvnode://", set_as_current=False)
    assert app.backend.as_uri() == "kvnode://db1:1,db2:2/results"
    assert "s3cr3t" not in app.bugreport()
    assert pickle.loads(pickle.dumps(app.backend)).url == url
