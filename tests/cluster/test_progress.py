"""Each command whose time grows with the data counts its work in a step, which a terminal shows as one line.

The steps that have a progress bar instead are not listed. `tests/unit/tools/admin/test_output.py` tests the drawing.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from support.continuous_files import add_point

import kvclient.sync
import kvnode
from kvnode.config import local
from kvnode.tools.admin import output
from kvnode.tools.admin.progress_line import Step
from kvnode.tools.bulk.continuous import writer
from kvnode.tools.bulk.continuous.follower import Follower, Job
from kvnode.tools.bulk.continuous.increments import Increments
from kvnode.tools.bulk.restore import restore_directories
from kvnode.tools.cli.app import cli

Ended = list[tuple[str, int]]
Steps = Callable[[str], Ended]


@pytest.fixture
def ended(monkeypatch: pytest.MonkeyPatch) -> Ended:
    """Return a list that gets the title and the count of each step that ends."""
    ended: Ended = []
    real = output.step

    @contextmanager
    def recorded(*arguments: Any, **options: Any) -> Iterator[Step]:
        with real(*arguments, **options) as step:
            yield step
        ended.append((step.title, step.done))

    monkeypatch.setattr(output, "step", recorded)
    return ended


@pytest.fixture
def steps(ended: Ended, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Steps:
    """Return a function that runs a command, saves its output as "out", and returns each step's title and count."""

    def run(line: str) -> Ended:
        ended.clear()
        result = CliRunner().invoke(cli, line.split(), catch_exceptions=False)
        assert (result.exit_code, "\r" in result.output) == (0, False), result.output
        Path("out").write_text(result.stdout)
        return ended.copy()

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
        read, checked = ("reading the preview", 1), ("checking the preview", 1)
        assert steps("restore saved --store default --only out") == [read, verified, indexed, checked]
        searched = ("looking for newer keys", 10)
        assert steps("restore saved --store default --prefix old/") == [verified, indexed, searched]


@pytest.mark.slow
def test_the_commands_that_copy_all_data_count_their_work(
    steps: Steps, ended: Ended, monkeypatch: pytest.MonkeyPatch
) -> None:
    with kvnode.LocalCluster(directory="cluster") as url, kvclient.sync.connect(url) as kv:
        monkeypatch.setenv("KVNODE_URL", url)
        kv.put_many({"a": 1, "b": 1})
        assert steps("export --consistency eventual") == [("looking for undecided writes", 0)]
        assert ("reading the interrupted export", 0) in steps("export --output exported")
        steps("backup saved")
        ended.clear()
        asyncio.run(follow_to_first_point(url, Path("points")))
        with writer.opened(Path("points")) as file:
            file.check()
        assert ended == [("reading the whole snapshot", 2), ("verifying the newest point", 2)]
    assert steps("salvage --output salvaged cluster/n1")[:2] == [("opening the directories", 0), ("reading", 0)]
    ended.clear()
    restore_directories.restore(local(2, "restored"), ["n1", "n2"], "saved")
    assert ended == [("verifying the backup", 3), ("copying and syncing", 2)]


async def follow_to_first_point(url: str, path: Path) -> None:
    with writer.opened(path) as file:
        follower = Follower(file, Job(every_s=3600), Increments(file, 1.0))
        task = asyncio.create_task(follower.run(lambda _: kvclient.connect(url).once()))
        while file.newest is None and not task.done():
            await asyncio.wait([task], timeout=0.01)
        task.cancel()
        await asyncio.wait([task])


@pytest.mark.slow
def test_the_end_of_a_chaos_run_shows_its_steps(ended: Ended, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    Path("program.py").write_text("import kvclient.sync\nwith kvclient.sync.connect() as kv: kv.put('k', 1)")
    words = ["chaos", "--nodes", "1", "--faults", "pause", "--", sys.executable, "program.py"]
    result = CliRunner().invoke(cli, words, catch_exceptions=False)
    assert ended == [("reading the recorded keys", 0), ("checking the calls", 0)], result.output


def test_the_commands_for_a_continuous_backup_count_their_work(steps: Steps) -> None:
    with writer.opened(Path("points")) as file:
        add_point(file, {"a": 1, "b": 1})
        add_point(file, {"a": 2, "b": 1})
    assert steps("restore points --check") == [("verifying the backup", 3), ("counting", 2)]
    assert steps("backup saved --from points") == [("reading the point", 2)]
    assert steps("versions a --from points") == [("reading", 2)]
