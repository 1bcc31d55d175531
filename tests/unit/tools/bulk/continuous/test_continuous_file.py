"""The file of a continuous backup returns exactly the points that were committed, or says that it is damaged."""

from __future__ import annotations

import io
import random
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest
from support.continuous_files import INTERVAL_MS, SCOPE, START_MS, add_point, history, page, values_at

from kvclient import ConfigError, InvalidRequest
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.continuous import reader, writer
from kvnode.tools.bulk.continuous.comparison import Comparison
from kvnode.tools.bulk.continuous.layout import CannotWrite, Damaged
from kvnode.tools.bulk.continuous.point import Scope, gaps
from kvnode.tools.bulk.continuous.verification import verify
from kvnode.util import destination

STATES = [{"a": 1, "b": 1}, {"a": 2, "b": 1}, {"b": 1, "c": b"\0"}, {"a": 2, "b": 1}]
DAY_MS = 86_400_000


@pytest.fixture
def path(tmp_path):
    with writer.opened(tmp_path / "shop.db") as file:
        for state in STATES:
            add_point(file, state)
    return tmp_path / "shop.db"


def run_sql(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        return db.execute(statement).fetchall()


def test_each_point_has_its_snapshot_and_no_unchanged_key_is_stored_again(path):
    assert history(path) == STATES
    assert run_sql(path, "SELECT count(*) FROM slots") == [(5,)]


def test_a_point_from_changes_equals_one_from_the_whole_snapshot(path):
    with writer.opened(path) as file:
        with file.drafting(SCOPE, is_whole=False) as draft:
            draft.put(page({"d": 4}))
            draft.delete([("default", "a"), ("default", "never")])
            from_changes = draft.commit(START_MS + DAY_MS, INTERVAL_MS)
        assert draft.changed == 2
        assert add_point(file, {"b": 1, "d": 4}).digest == from_changes.digest
    assert history(path)[-2:] == [{"b": 1, "d": 4}] * 2


def test_a_draft_that_is_not_committed_leaves_nothing(path):
    with writer.opened(path) as file:
        with file.drafting(SCOPE, is_whole=True) as draft:
            draft.put(page({"a": 9}))
        add_point(file, {"b": 1})
    assert history(path) == [*STATES, {"b": 1}]


def test_a_reader_keeps_its_view_while_points_are_added_and_removed(path):
    with writer.opened(path) as file, reader.opened(path) as earlier:
        add_point(file, {})
        add_point(file, {})
        file.prune(1)
        assert history(path) == [{}, {}]
        assert [values_at(earlier, point) for point in earlier.points()] == STATES


def test_a_point_becomes_an_ordinary_backup(path):
    output = io.BytesIO()
    with reader.opened(path) as file:
        point = file.at_or_before(START_MS + 2 * INTERVAL_MS - 1)
        written = file.write_backup(point, output)
    output.seek(0)
    assert archive.check(output, "output") == written
    assert (written.snapshot_at, written.cluster, written.settings) == (point.instant, "shop", SCOPE.settings)
    assert b'"key":"a","value":2,"expires_at":null,"created_at":"2030-' in archive.decompressed(output).read()


def test_a_point_has_only_the_stores_that_it_follows(path):
    with writer.opened(path) as file, file.drafting(Scope("shop", SCOPE.settings, ("orders",)), is_whole=True) as draft:
        draft.put(page({"a": 2}) | page({"order/7": "paid"}, "orders"))
        draft.commit(START_MS + DAY_MS, INTERVAL_MS)
    with reader.opened(path) as file:
        assert list(file.write_backup(file.newest(), io.BytesIO()).stores) == ["orders"]


def test_versions_name_the_points_between_which_a_key_changed(path):
    with reader.opened(path) as file:
        versions = file.versions("default", "a")
        found = [(each.record.item().value, *(at and at.number for at in each[1:])) for each in versions]
    assert found == [(1, None, 1, 1, 2), (2, 1, 2, 2, 3), (2, 3, 4, 4, None)]


def test_a_comparison_names_what_differs_from_an_earlier_point(path):
    with reader.opened(path) as file:
        same, other = (Comparison(file, file.numbered(2)) for _ in range(2))
        same.add(page(STATES[1]))
        other.add(page({"a": 1}))
        assert same.difference() == ""
        assert other.difference() == (
            "keys that are missing or wrong: 1 (such as 'a' in store 'default'); keys that the snapshot lacks: 1"
        )


@pytest.mark.parametrize("jump_ms", [365 * DAY_MS, -365 * DAY_MS])
def test_neither_an_outage_nor_a_wrong_clock_erases_earlier_points(path, jump_ms):
    with writer.opened(path) as file:
        add_point(file, {}, START_MS + jump_ms)
        add_point(file, {}, START_MS + 5 * INTERVAL_MS)
        file.prune(5 * INTERVAL_MS)
        assert len(gaps(file.reader.points())) == 1
    assert history(path) == [*STATES, {}, {}]


@pytest.mark.slow
def test_erased_keys_leave_no_bytes_and_the_file_stops_growing(tmp_path):
    path = tmp_path / "shop.db"
    choices = random.Random(1)
    state = {}
    sizes = []
    with writer.opened(path) as file:
        for turn in range(60):
            state = {key: value for key, value in state.items() if choices.random() < 0.5}
            kind = "secret" if turn < 30 else "public"
            state |= {f"{kind}/{turn}/{at}": kind * choices.choice([1, 9, 40, 900]) for at in range(300)}
            state = {key: value for key, value in state.items() if turn < 55 or "secret" not in key}
            add_point(file, state)
            assert not file.prune(2 * INTERVAL_MS)
            file.empty_log()
            sizes.append(path.stat().st_size)
        assert verify(file.reader).damage == ""
        assert (tmp_path / "shop.db-wal").stat().st_size == 0
    assert b"secret" not in path.read_bytes()
    assert sizes[-1] < 1.1 * sizes[20]
    assert len(history(path)) == 3


def test_a_full_disk_damages_no_point_and_the_writer_goes_on(path):
    with writer.opened(path) as file:
        file.reader.db.execute("PRAGMA max_page_count = 30")
        with pytest.raises(CannotWrite, match="full"):
            add_point(file, {"large": "x" * 500_000})
        add_point(file, {"small": 1})
    assert history(path) == [*STATES, {"small": 1}]


@pytest.mark.parametrize(
    "step",
    [
        lambda draft: draft.put(page({"a": 9})),
        lambda draft: draft.delete([("default", "a")]),
        lambda draft: draft.commit(START_MS + DAY_MS, INTERVAL_MS),
    ],
    ids=["put", "delete", "commit"],
)
def test_a_draft_that_a_full_disk_has_rolled_back_writes_nothing_more(path, step):
    with writer.opened(path) as file, file.drafting(SCOPE, is_whole=False) as draft:
        file.reader.db.execute("PRAGMA max_page_count = 30")
        with pytest.raises(CannotWrite, match="full"):
            draft.put(page({"large": "x" * 500_000}))
        with pytest.raises(CannotWrite, match="rolled back"):
            step(draft)
        assert verify(file.reader).damage == ""
    assert history(path) == STATES


def test_a_commit_syncs_the_write_ahead_log(path):
    with writer.opened(path) as file:
        names = ("journal_mode", "synchronous", "fullfsync")
        assert [file.reader.db.execute(f"PRAGMA {name}").fetchone()[0] for name in names] == ["wal", 2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("during", ["commit", "checkpoint"])
def test_a_power_cut_leaves_whole_points_and_the_writer_goes_on(path, tmp_path, during):
    # Until the commit has synced the log, any block of the log may be lost.
    # After that, a checkpoint copies the log into the file, and any block of the file may still be old.
    new = {"a": 3, "large": "x" * 10_000}
    before = path.read_bytes()
    with writer.opened(path) as file:
        add_point(file, new)
        log = (tmp_path / "shop.db-wal").read_bytes()
    after = path.read_bytes()
    old, written = (b"", log) if during == "commit" else (before, after)
    for start in range(0, len(written), 4096):
        torn = bytearray(written)
        torn[start : start + 4096] = old.ljust(len(written), b"\0")[start : start + 4096]
        (copy := tmp_path / f"{start}.db").write_bytes(before if during == "commit" else torn)
        (tmp_path / f"{start}.db-wal").write_bytes(torn if during == "commit" else log)
        with writer.opened(copy) as file:
            file.check()
            add_point(file, {"b": 2})
            assert verify(file.reader).damage == ""
        is_durable = during == "checkpoint" or torn == log
        assert history(copy) == [*STATES, *[new] * is_durable, {"b": 2}]


@pytest.mark.parametrize(
    ("damage", "intact"),
    [
        ("UPDATE slots SET record = zeroblob(length(record)) WHERE id = 4", [1, 2, 4]),
        ("DELETE FROM live WHERE first = 4", [1, 2, 3]),
        ("UPDATE past SET ended = 4 WHERE ended = 3", [1, 2, 4]),
        ("UPDATE points SET time_ms = 5 WHERE number = 3", [1, 2, 4]),
        ("DELETE FROM points WHERE number = 2", [1, 3, 4]),
        ("DELETE FROM points WHERE number = 4", [1, 2, 3]),
    ],
)
def test_a_damaged_file_has_the_points_that_a_check_states(path, damage, intact):
    run_sql(path, damage)
    with reader.opened(path) as file:
        verdict = verify(file)
        assert verdict.damage
        assert {point.number: values_at(file, point) for point in verdict.intact} == {n: STATES[n - 1] for n in intact}


@pytest.mark.slow
def test_after_any_bad_sector_a_check_names_the_newest_point_that_can_be_restored(tmp_path):
    states = [{f"k{at}": turn for at in range(turn % 2, 6)} | {"page": f"{turn // 40} " * 3000} for turn in range(120)]
    with writer.opened(tmp_path / "shop.db") as file:
        file.reader.db.execute("PRAGMA synchronous = OFF")
        points = [add_point(file, state) for state in states]
    data = file.path.read_bytes()

    def is_restored(damaged, point):
        with suppress(Damaged):
            return damaged.exactly_at(point.time_ms) == point and values_at(damaged, point) == states[point.number - 1]
        return False

    newest = set()
    for start in range(4096, len(data), 4096):
        (copy := tmp_path / "copy.db").write_bytes(data[:start] + bytes(4096) + data[start + 4096 :])
        with reader.opened(copy) as damaged:
            intact = []
            with suppress(InvalidRequest):
                intact = verify(damaged).intact
            assert all(is_restored(damaged, point) for point in intact[:1] + intact[-1:]), start
            number = intact[-1].number if intact else 0
            assert not any(is_restored(damaged, point) for point in points[number:][::-7]), start
            newest.add(number)
    assert {0, 80, 120} < newest


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE slots SET record = zeroblob(length(record)) WHERE id = 2",
        "DELETE FROM points WHERE number = 4",
        "INSERT INTO free_slots SELECT length(record), id FROM slots",
    ],
)
def test_a_writer_does_not_build_on_damage(path, damage):
    run_sql(path, damage)
    with writer.opened(path) as file, pytest.raises(Damaged):  # noqa: PT012
        file.check()
        add_point(file, {"a": 3, "b": 1})


def test_a_torn_copy_never_gives_a_wrong_point(path, tmp_path):
    before = path.read_bytes()
    with writer.opened(path) as file:
        add_point(file, {"z": 1})
        file.prune(INTERVAL_MS)
    after = path.read_bytes()
    refused = 0
    for cut in range(4096, len(after), 4096):
        (copy := tmp_path / f"{cut}.db").write_bytes(before[:cut] + after[cut:])
        with reader.opened(copy) as file:
            for point in file.points():
                refused += 1
                with suppress(Damaged):
                    assert values_at(file, point) == [*STATES, {"z": 1}][point.number - 1]
                    refused -= 1
    assert refused


def test_only_one_writer_opens_a_file_even_through_a_link(path, tmp_path):
    (tmp_path / "link.db").symlink_to(path)
    with writer.opened(path), pytest.raises(ConfigError, match="another follower"), writer.opened(tmp_path / "link.db"):
        pass


def test_only_the_owner_can_read_the_files(path, tmp_path):
    path.chmod(0o644)
    with writer.opened(path) as file:
        add_point(file, {})
        assert {each.stat().st_mode & 0o777 for each in tmp_path.iterdir()} == {0o600}


def test_a_writer_stops_when_its_file_is_removed(path):
    with writer.opened(path) as file:
        path.unlink()
        with pytest.raises(ConfigError, match="moved or removed"):
            add_point(file, {})


def test_a_new_file_ignores_the_log_of_a_removed_one(path, tmp_path):
    with writer.opened(path) as file:
        add_point(file, {})
        shutil.copy(f"{path}-wal", tmp_path / "new.db-wal")
    with writer.opened(tmp_path / "new.db") as file:
        assert file.newest is None


@pytest.mark.parametrize("content", [b"", b"\x1f\x8b a backup"])
def test_a_writer_refuses_any_other_file(tmp_path, content):
    (other := tmp_path / "other").write_bytes(content)
    with pytest.raises(ConfigError, match="not a continuous backup"), writer.opened(other):
        pass
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [content]


def test_no_command_replaces_a_continuous_backup(path):
    with pytest.raises(ConfigError, match="erase all its points"), destination.writing(path, "export"):
        pass
    assert history(path) == STATES


def test_no_command_replaces_a_continuous_backup_that_it_may_not_read(path, monkeypatch):
    def denied(*_):
        raise PermissionError

    monkeypatch.setattr(type(path), "open", denied)
    with pytest.raises(ConfigError, match="erase all its points"), destination.writing(path, "backup"):
        pass


def test_a_file_of_the_first_format_opens_and_can_be_continued(tmp_path):
    with closing(sqlite3.connect(old := tmp_path / "old.db")) as db:
        db.executescript(Path(__file__).with_name("format_1.sql").read_text())
    states = [{"stock": 9, "order": "open"}, {"stock": 9, "order": "paid"}, {"stock": 8}]
    assert history(old) == [state | {"ada": b"\xff"} for state in states]
    with writer.opened(old) as file:
        file.check()
        assert file.recall("node_ids", list[int]) == [1, 2, 3]
        add_point(file, {"stock": 7})
    with reader.opened(old) as file:
        assert (verify(file).damage, len(list(file.points()))) == ("", 4)
        assert file.last_value("sessions", "ada").expires_at.timestamp() == START_MS / 1000 + 3600


def test_a_later_format_is_refused(path):
    run_sql(path, "PRAGMA user_version = 3")
    with pytest.raises(InvalidRequest, match="upgrade kvnode"):
        history(path)
