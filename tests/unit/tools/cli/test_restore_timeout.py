"""`kvnode restore` takes its timeout from --timeout, then from the cluster's URL, and only then from its default."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from kvnode.tools.cli import bulk, restoring


@pytest.mark.parametrize(
    ("query", "options", "expected"),
    [
        ("", (), (30, 30, 30)),
        ("?timeout=90", (), (90, 90, 90)),
        ("?connect_timeout=2", (), (30, 30, 2)),
        ("?timeout=90&connect_timeout=2", ("--timeout", "5"), (5, 5, 5)),
    ],
)
def test_the_default_does_not_override_the_url(monkeypatch, query, options, expected):
    found = []

    def connect(*_, timeout, connect_timeout, **__):
        found.extend([timeout, connect_timeout])
        raise SystemExit

    def restore(request):
        found.append(request.job.timeout)
        request.cluster.run(None)

    monkeypatch.setattr("kvnode.util.logs.configure", lambda *_, **__: None)
    monkeypatch.setattr("kvclient.connect", connect)
    monkeypatch.setattr(restoring, "restore", restore)
    CliRunner().invoke(bulk.restore, ["-", *options], env={"KVNODE_URL": f"kvnode://127.0.0.1:1{query}"})
    assert tuple(found) == expected
