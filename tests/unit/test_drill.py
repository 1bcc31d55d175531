"""The deployment drill uses only what its caller names, and never reports more than it has checked."""

import os
import tempfile
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner

from scripts.harness.deployments import drill, load
from scripts.harness.deployments.commands import confirm, run

KUBECTL = """#!/bin/sh
case "$*" in
"config view --minify --flatten "*) echo "only $5" ;;
*) read -r config < "$KUBECONFIG"; echo "$config$HELM_KUBECONTEXT: $*" >> "$CALLS" ;;
esac
"""


@pytest.fixture(autouse=True)
def calls(tmp_path, monkeypatch):
    """The file in which stand-ins for the three programs record each call, with the kubeconfig that it would use."""
    for program in ("kubectl", "helm", "docker"):
        (tmp_path / program).touch(0o700)
        (tmp_path / program).write_text(KUBECTL)
    (tmp_path / "config").write_text("production\n")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = dict(os.environ)
    os.environ.clear()
    os.environ.update(PATH=str(tmp_path), KUBECONFIG=f"{tmp_path}/config", CALLS=f"{tmp_path}/calls")
    yield Path(os.environ["CALLS"])
    os.environ.clear()
    os.environ.update(before)


@pytest.mark.parametrize("options", [[], ["--context=", "--image=kvnode", "--docker-host="]])
def test_without_a_named_context_or_engine_every_step_is_skipped(options, calls):
    result = CliRunner().invoke(drill.main, options)
    assert result.exit_code == 77
    assert f"0 passed, 0 failed, {len(drill.STEPS)} skipped" in result.output
    assert not calls.exists()


def test_a_step_names_the_hook_that_it_lacks(tmp_path, calls):
    (tmp_path / "power-off").touch()
    result = CliRunner().invoke(drill.main, ["zone", "--context=test", "--image=kvnode", f"--hooks={tmp_path}"])
    assert "skipped: the drill's step zone needs the hook power-on\n" in result.output
    assert not calls.exists()


def test_every_command_sees_only_the_named_context(monkeypatch, calls):
    monkeypatch.setitem(drill.STEPS, "install", drill.Step(lambda _: run("helm", "list"), "namespace"))
    variables = {"DRILL_CONTEXT": "test", "DRILL_IMAGE": "kvnode", "HELM_KUBECONTEXT": "production"}
    assert CliRunner().invoke(drill.main, ["install"], env=variables).exit_code == 0
    assert {line.partition(":")[0] for line in calls.read_text().splitlines()} == {"only --context=test"}


def test_a_failed_step_fails_the_drill_and_leaves_no_namespace(monkeypatch, calls):
    monkeypatch.setitem(drill.STEPS, "install", drill.Step(lambda _: confirm("it serves", False), "namespace"))
    monkeypatch.setitem(drill.STEPS, "stores", drill.Step(lambda _: None, "namespace"))
    result = CliRunner().invoke(drill.main, ["install", "stores", "zone", "--context=test", "--image=kvnode"])
    assert result.exit_code == 1
    assert "1 passed, 1 failed, 1 skipped" in result.output
    assert calls.read_text().count("delete namespace kvnode-drill-") == 2


def test_the_application_reports_a_failed_call():
    stopped = threading.Event()
    stopped.set()
    outcomes = load.repeat("money", lambda key: {}[key], 0, stopped)
    assert outcomes["acknowledged"] == []
    assert "KeyError" in outcomes["errors"][0]
