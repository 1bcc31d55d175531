"""A suggested command selects the cluster of the command that suggests it."""

from __future__ import annotations

import shlex

import click
import pytest
from click.testing import CliRunner

from kvnode.local import plan
from kvnode.tools.admin import output
from kvnode.tools.cli.app import cli
from kvnode.tools.cli.selection import complete_advice


@pytest.mark.parametrize(
    ("url", "typed", "suggested", "added"),
    [
        ("", "restart n1", "apply", ""),
        ("kvnode://team", "restart n1", "apply", " --config cluster.toml"),
        ("kvnode://team", "init", "apply", " --config cluster.toml"),
        ("kvnode://team", "restart n1", "down", ""),
        ("kvnode://team", "status", "join n4", ""),
        ("kvnode://team", "status --data-dir .kvnode", "apply", " --config cluster.toml"),
        ("", "status --data-dir .kvnode", "apply", ""),
        ("", "status --data-dir other", "restart n1", " --data-dir other"),
        ("", "status --config 'a b'", "join n4", " --config 'a b'"),
        ("", "status --config a", "down --data-dir b", ""),
        ("", "status --config a", "node n1", ""),
        ("", "status --address a:1 --address b:1", "abort", " --address a:1,b:1"),
        ("", "status --address kvnode://:secret@a", "abort", " --address URL"),
        ("", "status --address a:1", "restart n1", ""),
    ],
)
def test_advice_gets_the_options_that_it_needs(tmp_path, monkeypatch, url, typed, suggested, added):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVNODE_URL", url)
    plan.DEFAULT_CONFIG.write_text(plan.default(1).to_toml())
    name, *words = shlex.split(typed)
    context = cli.commands[name].make_context(name, words, click.Context(cli))
    assert complete_advice(context, f"run `kvnode {suggested}`") == f"run `kvnode {suggested}{added}`"


@pytest.mark.parametrize("key", ["`kvnode status`", "it's `kvnode status`", "'\" `kvnode status`" + " long" * 20])
@pytest.mark.parametrize("quote", [repr, output.as_json, "{!r:.80}".format, lambda key: repr(key.encode())])
def test_a_key_that_looks_like_advice_is_unchanged(key, quote):
    context = cli.commands["status"].make_context("status", ["--config", "a"], click.Context(cli))
    fact = f"the nodes' copies of {quote(key)} differ"
    assert complete_advice(context, f"{fact}: run `kvnode repair`") == f"{fact}: run `kvnode repair --config a`"


def test_the_selection_ends_with_its_command(tmp_path):
    assert CliRunner().invoke(cli, ["status", "--data-dir", str(tmp_path)]).exit_code == 1
    assert output.advised("`kvnode status`") == "`kvnode status`"
