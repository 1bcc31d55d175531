"""Usage errors that are common to all commands."""

from __future__ import annotations

import io
import logging
import os
import sys

import click
import pytest
from click.testing import CliRunner

from kvclient import ConfigError
from kvnode import __version__
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import target
from kvnode.tools.cli import app, base
from kvnode.tools.cli.app import _exit_code, cli
from kvnode.tools.cli.base import command


@pytest.mark.parametrize("value", ["-5", "-0.25", "-----BEGIN KEY-----"])
def test_a_value_that_resembles_an_option_gets_a_double_dash_hint(value: str) -> None:
    with pytest.raises(click.UsageError, match="` -- `") as refused:
        cli.main(["put", "t", value], standalone_mode=False)
    assert f"-- {value}`" in refused.value.message


@pytest.mark.parametrize(
    ("typed", "wrong"),
    [("pause --all", " -- "), ("delete -f k", " -- "), ("up --own", "--owner"), ("least", "leave")],
)
def test_a_guess_gets_no_misleading_hint(typed: str, wrong: str) -> None:
    with pytest.raises(click.UsageError) as refused:
        cli.main(typed.split(), standalone_mode=False)
    assert wrong not in refused.value.format_message()


@pytest.mark.parametrize(
    ("typed", "form"),
    [
        ("slow n2 500ms", "`kvnode slow n2 --delay 500ms`"),
        ("slow n1 n2 0.5", "`kvnode slow n1 n2 --delay 0.5`"),
        ("slow 1s n2", "`kvnode slow n2 --delay 1s`"),
        ("slow n2", "`kvnode slow n2 --delay 200ms`"),
        ("slow 500ms", "`kvnode slow NODE --delay 500ms`"),
        ("heal n2", "`kvnode heal`"),
    ],
)
def test_a_fault_in_a_wrong_form_gets_the_right_form(typed: str, form: str, capsys) -> None:
    with pytest.raises(click.UsageError) as refused:
        cli.main(typed.split(), prog_name="kvnode", standalone_mode=False)
    assert _exit_code(refused.value) == 2
    assert form in capsys.readouterr().err


def test_a_mistyped_option_gets_a_suggestion() -> None:
    with pytest.raises(click.NoSuchOption) as refused:
        cli.main(["put", "t", "5", "--etga", "x"], standalone_mode=False)
    assert "--etag" in refused.value.format_message()


@pytest.mark.parametrize(("typed", "suggested"), [("set", "put"), ("stauts", "status")])
def test_an_unknown_command_gets_a_suggestion(typed: str, suggested: str) -> None:
    with pytest.raises(click.UsageError, match=rf"unknown command {typed}; did you mean {suggested}\?"):
        cli.main([typed, "k", "v"], standalone_mode=False)


def test_a_missing_dependency_is_reported_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert _exit_code(ModuleNotFoundError(name="grpc")) == 1
    assert "module grpc is missing; reinstall kvnode" in capsys.readouterr().err


@pytest.mark.parametrize(("is_compiled", "suffix"), [(True, " (compiled)"), (False, "")])
def test_version_names_the_build_and_keeps_the_line_that_programs_parse(monkeypatch, capsys, is_compiled, suffix):
    monkeypatch.setattr(app, "is_compiled", lambda: is_compiled)
    assert cli.main(["--version"], standalone_mode=False) == 0
    out, err = capsys.readouterr()
    assert out == f"kvnode {__version__}{suffix}\n"
    assert ("pure Python" in err) != is_compiled
    assert ("compiled" in out + err) == is_compiled


@pytest.mark.parametrize(
    ("typed", "suggested"),
    [
        ("stop n1", "kill n1"),
        ("down n1", "kill n1"),
        ("start n1", "restart n1"),
        ("stop", "down"),
        ("start -d", "up"),
        ("unpause n1", "resume"),
        ("help set", "put"),
    ],
)
def test_the_suggestion_depends_on_whether_a_node_is_named(typed: str, suggested: str) -> None:
    with pytest.raises(click.UsageError, match=rf"did you mean {suggested}\?"):
        cli.main(typed.split(), standalone_mode=False)


@pytest.mark.parametrize("name", [[], ["put"], ["lab"]])
def test_the_help_command_prints_what_the_option_prints(name, capsys) -> None:
    cli.main([*name, "--help"], standalone_mode=False)
    expected = capsys.readouterr().out
    cli.main(["help", *name], standalone_mode=False)
    assert capsys.readouterr().out == expected


@pytest.mark.parametrize(
    ("name", "option"), [(name, each) for name in base._SELECTING for each in base._SELECTING[name]]
)
def test_a_command_that_copies_data_refuses_a_second_selection(name, option, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for value in ("1h", "2h"):
        (tmp_path / value).touch()
    command, arguments = cli.get_command(click.Context(cli), name), [] if name == "up" else ["a"]
    command.make_context(name, [*arguments, option, "1h", option, "1h"])
    with pytest.raises(click.UsageError, match=f"{option} takes one value, but got 2"):
        command.make_context(name, [*arguments, option, "1h", f"{option}=2h"])


@pytest.mark.parametrize("option", ["--store", "--prefix", "--match"])
def test_a_delete_refuses_a_second_selection(option):
    with pytest.raises(click.UsageError, match=f"{option} takes one value, but got 2"):
        cli.get_command(click.Context(cli), "delete").make_context("delete", [option, "a", option, "b"])


def test_other_commands_keep_the_last_value_and_warn(capsys):
    arguments = ["--prefix", "a", "--prefix", "b", "--address", "a:1", "--address", "b:1"]
    assert cli.get_command(click.Context(cli), "watch").make_context("watch", arguments).params["prefix"] == "b"
    assert capsys.readouterr().err == "kvnode: warning: --prefix takes one value, but got 2; only the last is used\n"


@pytest.mark.parametrize(
    ("name", "options", "is_wrapped"), [("up", [], True), ("up", ["--log-json"], False), ("gateway", [], False)]
)
def test_a_logged_warning_of_a_command_fits_the_terminal(name, options, is_wrapped, monkeypatch) -> None:
    screen = io.StringIO()
    screen.isatty, screen.fileno = lambda: True, lambda: 2
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(os, "get_terminal_size", lambda *_: os.terminal_size((80, 24)))
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.root, "level", logging.root.level)
    command(name)(lambda: logging.getLogger("kvnode").warning("word " * 30)).main(options, standalone_mode=False)
    assert (max(map(len, screen.getvalue().splitlines())) <= 80) is is_wrapped


def test_every_help_text_fits_80_columns() -> None:
    texts = [CliRunner().invoke(cli, ["help", name], terminal_width=78).output for name in ["", *cli.commands]]
    assert [line for text in texts for line in text.splitlines() if len(line) > 80] == []


@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("list", "ls"),
        ("keys", "scan"),
        ("rm k", "delete"),
        ("ttl k", "get KEY --json"),
        ("members", "ring"),
        ("logs n1", ".kvnode/logs"),
        ("ping", "status"),
        ("version", "--version"),
        ("health", "status"),
        ("ps", "status"),
        ("info", "status"),
        ("clear", "delete --everything"),
        ("FLUSHALL", "delete --everything"),
        ("create", "put KEY VALUE --create"),
        ("GET k", "mean get?"),
        ("up --port 1", "cluster.toml"),
        ("scan --prefix x", "scan PREFIX`"),
        ("delete --match a* --dry-run", "scan --match"),
        ("kill --all", "kill n1 n2 n3"),
        ("put k v --nx", "--create"),
        ("get --prefix k", "scan PREFIX --values"),
    ],
)
def test_a_habit_from_another_store_is_an_error_with_a_hint(typed: str, hint: str) -> None:
    with pytest.raises(click.UsageError) as refused:
        cli.main(typed.split(), standalone_mode=False)
    assert hint in refused.value.message.partition(";")[2]


@pytest.mark.parametrize("typed", ["get k", "status", "restart n1", "reload", "apply", "certs"])
@pytest.mark.parametrize(("file", "option"), [("cluster.toml", "--config"), (".kvnode/cluster.toml", "--data-dir")])
def test_a_command_in_a_subfolder_names_the_projects_cluster(tmp_path, monkeypatch, typed, file, option) -> None:
    for folder in (".kvnode", "src/shop"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / file).touch()
    monkeypatch.chdir(tmp_path / "src/shop")
    with pytest.raises((LocalError, ConfigError), match=f"pass {option} {tmp_path}/"):
        cli.main(typed.split(), standalone_mode=False)


def test_the_address_option_takes_a_list() -> None:
    assert target.find(("a:1,b:2", "c:3")).address_texts == ("a:1", "b:2", "c:3")
