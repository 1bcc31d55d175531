"""`kvnode backup` refuses the options that it would ignore or that erase points by mistake, and ends at a signal."""

from __future__ import annotations

import asyncio
import signal

import pytest
from click.testing import CliRunner

from kvnode.tools.bulk.continuous.follower import Follower
from kvnode.tools.cli import termination
from kvnode.tools.cli.bulk import backup


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--every 5s", "--every requires --follow"),
        ("--keep 1d", "--keep requires --follow"),
        ("--follow --wait 5", "--wait is for a single backup"),
        ("--follow --no-require-snapshot", "--no-require-snapshot is for a single backup"),
        ("--follow --json", "--json is for a single backup"),
        ("--follow --every 0.5", "from 1s to 1d"),
        ("--follow --every nan", "from 1s to 1d"),
        ("--follow --keep 7", "has no unit"),
        ("--follow --keep inf", "from 1s to 36500d"),
        ("--follow --store orders --all", "either --all or --store"),
    ],
)
def test_a_wrong_option_is_refused_before_a_file_is_created(tmp_path, monkeypatch, options, error):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("kvnode.util.logs.configure", lambda *_, **__: None)
    result = CliRunner().invoke(backup, ["shop.db", *options.split()])
    assert (result.exit_code, error in result.output) == (2, True), result.output
    assert list(tmp_path.iterdir()) == []


def test_a_signal_is_the_ordinary_end_of_a_follower(tmp_path, monkeypatch):
    async def interrupted(*_):
        termination.interrupt(signal.SIGTERM, None)
        await asyncio.Event().wait()

    monkeypatch.setattr("kvnode.util.logs.configure", lambda *_, **__: None)
    monkeypatch.setattr(Follower, "run", interrupted)
    result = CliRunner().invoke(backup, [str(tmp_path / "shop.db"), "--follow", "--address", "127.0.0.1:1"])
    assert (result.exit_code, result.output) == (0, "")
    assert sorted(each.name for each in tmp_path.iterdir()) == ["shop.db", "shop.db-lock", "shop.db-reserve"]
