"""Each command whose time grows with the data counts its work in a step, which a terminal shows as one line.

The steps that have a progress bar instead are not listed. `tests/unit/tools/admin/test_output.py` tests the drawing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from support.continuous_files import add_point

import kvclient.sync
import kvnode
from kvnode.tools.admin import output
from kvnode.tools.admin.progress_line import Step
from kvnode.tools.bulk.continuous import writer
from kvnode.tools.cli.app import cli

Steps = Callable[[str], list[tuple[str, int]]]


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Steps:
    """Return a function that runs a command, saves its output as "out", and returns each step's title and count."""
    ended: list[tuple[str, int]] = []
    real = output.step

    @contextmanager
    def recorded(*arguments: Any, **options: Any) -> Iterator[Step]:
        with real(*arguments, **options) as step:
            yield step
        ended.append((step.title, step.done))

    def run(line: str) -> list[tuple[str, int]]:
        ended.clear()
        result = CliRunner().invoke(cli, line.split(), catch_exceptions=False)
        assert (result.exit_code, "\r" in result.output) == (0, False), result.output
        Path("out").write_text(result.stdout)
        return ended.copy()

    monkeypatch.setattr(output, "step", recorded)
    monkeypatch.chdir(tmp_path)
    return run


@pytest.mark.slow
def test_the_commands_for_a_cluster_count_their_work(steps: Steps, monkeypatch: pytest.MonkeyPatch) -> None:
    with kvnode.LocalCluster() as url, kvclient.sync.connect(url) as kv:
        monkeypatch.setenv("KVNODE_URL", url)
        kv.put_many({f"old/{number}": 1 for number in range(10)}, ttl="1d")
        for options in ("--no-complete", "--complete", "--match old/?"):
            assert steps(f"count old/ {options}") == [("counting", 10)]
        assert steps("scan --complete") == steps("ls old/ --complete") == [("listing", 10)]
        steps("backup saved")
        verified = ("verifying the backup", 11)
        indexed = ("sorting the backup", 12)
        assert steps("restore saved --check") == [verified]
        assert steps("delete --prefix old/ --yes") == [("deleting", 10)]
        assert steps("restore saved") == [verified, ("comparing expiry times", 10)]
        kv.put("old/1", 2)
        compared = ("comparing", 11)  # the restore has added the counter of the fencing tokens
        assert steps("restore saved --store default --dry-run --jsonl") == [verified, indexed, compared]
        selected = [verified, indexed, ("reading the preview", 1), ("looking for newer keys", 10)]
        assert steps("restore saved --store default --only out") == selected


def test_the_commands_for_a_continuous_backup_count_their_work(steps: Steps) -> None:
    with writer.opened(Path("points")) as file:
        add_point(file, {"a": 1, "b": 1})
        add_point(file, {"a": 2, "b": 1})
    assert steps("restore points --check") == [("verifying the backup", 3), ("counting", 2)]
    assert steps("backup saved --from points") == [("reading the point", 2)]
    assert steps("versions a --from points") == [("reading", 2)]
