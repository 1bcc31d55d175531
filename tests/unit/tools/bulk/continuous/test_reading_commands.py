"""The commands that read a continuous backup without a cluster: `restore --check`, `versions` and `backup --from`."""

from __future__ import annotations

import io
import json
import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from support.continuous_files import INTERVAL_MS, SCOPE, START_MS, add_point, page

from kvclient import InvalidRequest
from kvnode.config import local
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.continuous import choice, reader, writer
from kvnode.tools.bulk.continuous.layout import EPOCH, MS
from kvnode.tools.bulk.continuous.point import Scope, describe_time
from kvnode.tools.bulk.restore import restore_directories
from kvnode.tools.bulk.restore.selection import Selection
from kvnode.tools.cli import bulk
from kvnode.tools.cli.versions import versions

HOUR_MS = 3_600_000
TIMES_MS = [START_MS, START_MS + INTERVAL_MS, START_MS + 2 * INTERVAL_MS, START_MS + HOUR_MS]
COMMANDS = {"backup": bulk.backup, "restore": bulk.restore, "versions": versions}


def text(time_ms: int) -> str:
    return (EPOCH + MS * time_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")


FIRST, SECOND, THIRD, LAST = map(text, TIMES_MS)


def run(name: str, *words: object) -> Result:
    return CliRunner().invoke(COMMANDS[name], list(map(str, words)), catch_exceptions=False)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """An order is opened, paid, deleted and, after a gap of an hour, created again."""
    with writer.opened(tmp_path / "shop.db") as file:
        states = [{"order": "open"}, {"order": "paid"}, {}, {"order": "again"}]
        for time_ms, values in zip(TIMES_MS, states, strict=True):
            add_point(file, {"stock": 9, **values}, time_ms)
    return file.path


def follow_only_users(path: Path) -> None:
    with writer.opened(path) as file, file.drafting(Scope("shop", SCOPE.settings, ("users",)), is_whole=True) as draft:
        draft.put(page({"ada": 1815}, "users"))
        draft.commit(TIMES_MS[-1] + INTERVAL_MS, INTERVAL_MS)


def selected(path: Path, time_ms: int) -> str:
    with reader.opened(path) as file:
        return choice.select(file, choice.At("TIME", EPOCH + MS * time_ms)).describe()


@pytest.mark.parametrize(
    ("after_ms", "point"), [(0, FIRST), (9_999, FIRST), (10_000, SECOND), (80_000, THIRD), (HOUR_MS + 60_000, LAST)]
)
def test_a_time_selects_the_last_point_at_or_before_it(path: Path, after_ms: int, point: str) -> None:
    assert selected(path, START_MS + after_ms) == point


def test_a_time_that_the_clock_has_shown_twice_is_refused(path: Path) -> None:
    # The last point of the fixture came from a clock that was an hour ahead. The corrected clock reaches it again.
    times_ms = [START_MS + 10 * INTERVAL_MS, START_MS + HOUR_MS - 3000, START_MS + HOUR_MS + 7000]
    with writer.opened(path) as file:
        for time_ms in times_ms:
            add_point(file, {}, time_ms)
    with pytest.raises(InvalidRequest, match=f"clock has gone back.*{LAST} and {text(times_ms[1])}"):
        selected(path, TIMES_MS[-1] + 1000)
    for time_ms in (*TIMES_MS, *times_ms):
        assert selected(path, time_ms) == text(time_ms)
    assert [selected(path, time_ms + 1) for time_ms in (START_MS, times_ms[0])] == [FIRST, text(times_ms[0])]


@pytest.mark.parametrize(("after_ms", "nearest"), [(-1, FIRST), (80_001, f"{THIRD} and {LAST}"), (2 * HOUR_MS, LAST)])
def test_a_time_without_a_recent_point_is_refused_with_the_nearest_ones(
    path: Path, after_ms: int, nearest: str
) -> None:
    with pytest.raises(InvalidRequest, match=f"no point for --at TIME; .* at {nearest};"):
        selected(path, START_MS + after_ms)


def test_a_point_stands_for_three_long_intervals(tmp_path: Path) -> None:
    with writer.opened(tmp_path / "shop.db") as file, file.drafting(SCOPE, is_whole=True) as draft:
        draft.commit(START_MS, HOUR_MS)
    assert selected(file.path, START_MS + 3 * HOUR_MS) == FIRST
    with pytest.raises(InvalidRequest, match=f"its newest point is at {FIRST}"):
        selected(file.path, START_MS + 3 * HOUR_MS + 1)


def test_a_store_that_the_point_did_not_follow_is_refused(path: Path) -> None:
    follow_only_users(path)
    with pytest.raises(InvalidRequest, match="followed only store 'users', and not 'default'"):
        run("restore", path, "--store", "default", "--dry-run")


def test_a_check_shows_the_range_the_gaps_and_the_stores(path: Path) -> None:
    follow_only_users(path)
    found = json.loads(run("restore", path, "--check", "--json", "--at", SECOND).stdout)
    assert (found["first"], found["points"], found["gaps"]) == (FIRST, 5, [{"from": THIRD, "to": LAST}])
    assert [each["stores"] for each in found["followed"]] == [None, ["users"]]
    assert (found["point"], found["stores"], found["damage"]) == (SECOND, {"default": 2}, None)
    assert f"gap: no point between {THIRD} and {LAST}" in run("restore", path, "--check").stdout


def test_a_damaged_file_is_right_up_to_a_stated_point_and_refused_after_it(path: Path, tmp_path: Path) -> None:
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("UPDATE slots SET record = zeroblob(length(record)) WHERE instr(record, CAST('again' AS BLOB))")
    checked = run("restore", path, "--check")
    assert (checked.exit_code, f"the newest point that can be restored is at {THIRD}" in checked.stdout) == (2, True)
    assert run("backup", tmp_path / "intact.gz", "--from", path, "--at", THIRD).exit_code == 0
    with pytest.raises(InvalidRequest, match="is damaged"):
        run("backup", tmp_path / "damaged.gz", "--from", path)
    assert not (tmp_path / "damaged.gz").exists()


def test_versions_lists_each_change_with_the_points_around_it(path: Path) -> None:
    follow_only_users(path)
    rows = [line.split(maxsplit=3) for line in run("versions", "order", "--from", path).stdout.splitlines()[1:]]
    assert [(after, by, value) for after, by, _, value in rows] == [
        ("-", FIRST, '"open"'),
        (FIRST, SECOND, '"paid"'),
        (SECOND, THIRD, "(missing)"),
        (THIRD, LAST, '"again"'),
        (LAST, text(TIMES_MS[-1] + INTERVAL_MS), "(not followed)"),
    ]
    lines = map(json.loads, run("versions", "order", "--from", path, "--json").stdout.splitlines())
    assert [line["item"] and line["item"]["value"] for line in lines] == ["open", "paid", None, "again", None]
    assert run("versions", "bob", "--store", "users", "--from", path).exit_code == 1


@pytest.mark.slow
def test_a_long_history_takes_few_queries_and_has_every_change(tmp_path: Path) -> None:
    # The key is missing at every seventh point, and the history is longer than one query and one table.
    states = [{"stock": number} if number % 7 else {} for number in range(1, 521)]
    with writer.opened(tmp_path / "shop.db") as file:
        file.reader.db.execute("PRAGMA synchronous = OFF")
        times = [text(add_point(file, values).time_ms) for values in states]
    lines = run("versions", "stock", "--from", file.path).stdout.splitlines()
    rows = [(after, by, value) for after, by, *_, value in map(str.split, lines) if after != "changed"]
    values = [str(each.get("stock", "(missing)")) for each in states]
    assert rows == list(zip(["-", *times[:-1]], times, values, strict=True))
    with reader.opened(file.path) as opened:
        queries: list[str] = []
        opened.db.set_trace_callback(queries.append)
        assert len(list(opened.versions("default", "stock"))) == sum(map(bool, states))
    assert len([query for query in queries if "FROM slots" not in query]) < 20  # values are read one at a time


@pytest.mark.parametrize(
    "damage", ["DELETE FROM slots", "DELETE FROM points WHERE number = 2", "UPDATE past SET first = 'x'"]
)
def test_versions_refuses_a_damaged_history(path: Path, damage: str) -> None:
    with closing(sqlite3.connect(path)) as db, db:
        db.execute(damage)
    with pytest.raises(InvalidRequest, match="is damaged"):
        run("versions", "order", "--from", path)


@pytest.mark.parametrize("after_ms", [0, 7, 50, 9_999, 59_999, 60_000, 86_400_000 - 1])
def test_a_time_is_described_in_iso_format(after_ms: int) -> None:
    midnight_ms = 22_000 * 86_400_000
    assert describe_time(midnight_ms + after_ms) == text(midnight_ms + after_ms)


def test_a_backup_from_a_point_is_an_ordinary_backup_of_that_moment(path: Path, tmp_path: Path) -> None:
    assert run("backup", tmp_path / "before.gz", "--from", path, "--at", text(TIMES_MS[1] + 5)).exit_code == 0
    with archive.verified(str(tmp_path / "before.gz"), rereads=True) as (file, summary):
        lines = list(map(json.loads, archive.decompressed(file)))[1:-1]
    assert {line["key"]: line["value"] for line in lines} == {"order": "paid", "stock": 9}
    assert summary.snapshot_at == EPOCH + MS * TIMES_MS[1]


def test_the_backup_of_a_point_stays_the_same_while_later_points_are_added(tmp_path: Path) -> None:
    """A resumed restore recognizes the backup by its checksum, and skips lines by their number."""
    values = {f"key{number}": 0 for number in range(20)}
    with writer.opened(tmp_path / "shop.db") as file:
        point = add_point(file, values)
        before = file.reader.write_backup(point, io.BytesIO())
        add_point(file, values | {"key3": 1, "key11": 1})
        assert file.reader.write_backup(point, io.BytesIO()) == before


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("backup", "out.gz", "--at", "1m"), "--at requires --from"),
        (("backup", "out.gz", "--from", "shop.db", "--follow"), "--follow cannot be used with --from"),
        (("backup", "out.gz", "--from", "shop.db", "--pace", "5"), "--pace cannot be used with --from"),
        (("restore", __file__, "--at", "1m"), "--at needs the file of `kvnode backup --follow`"),
    ],
)
def test_an_option_that_would_be_ignored_is_refused(words: tuple[str, ...], message: str) -> None:
    done = run(*words)
    assert (done.exit_code, message in done.output) == (2, True), done.output


@pytest.mark.parametrize("second", [{"point": SECOND}, {}, {"point": "soon"}])
def test_all_lines_of_a_preview_must_name_the_same_point(second: dict[str, str]) -> None:
    entry = {"store": "orders", "key": "a", "backup": None, "etag": None}
    lines = "\n".join(map(json.dumps, [entry | {"point": FIRST}, entry | second]))
    with pytest.raises(InvalidRequest, match=r"undo, line 2: .*nothing was written"), ExitStack() as stack:
        Selection("undo", io.BytesIO(lines.encode()), stack, needs_point=True)


def test_a_node_says_how_to_write_an_ordinary_backup_first(path: Path, tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"`kvnode backup point.jsonl.gz --from .*shop.db'? --at TIME`"):
        restore_directories.restore(local(1, tmp_path / "data"), ["n1"], str(path))
    with pytest.raises(InvalidRequest, match="cannot be read from a pipe"):
        archive.check(io.BytesIO(path.read_bytes()), "stdin")
