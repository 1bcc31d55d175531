"""Groups are written one at a time and in order, and nothing happens after a failure (R45)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.server.storage import group_commit
from kvnode.server.storage.group_commit import Group, GroupCommitter


class Bench:
    """A `GroupCommitter` whose event loop and disk the test advances manually."""

    def __init__(self) -> None:
        self.soon: list[Callable[[], None]] = []
        self.written: list[Group] = []
        self.failures: list[BaseException] = []
        self.ran: list[object] = []
        self.groups = GroupCommitter(self.soon.append, self.written.append, self.failures.append)

    def add(self, key: bytes, sync: bool = True) -> None:
        self.groups.add(key, b"row", sync, lambda: self.ran.append(key))

    def run_pending(self) -> None:
        soon = self.soon[:]
        self.soon.clear()
        for function in soon:
            function()


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_group_forms_while_another_is_written(bench: Bench) -> None:
    bench.add(b"a")
    bench.add(b"b")
    bench.run_pending()
    bench.add(b"c")
    bench.add(b"d")
    bench.run_pending()
    assert [list(group.rows) for group in bench.written] == [[b"a", b"b"]]
    bench.groups.completed()
    bench.add(b"e")  # A row added before the next loop iteration still joins the group.
    assert bench.ran == [b"a", b"b"]
    bench.run_pending()
    assert [list(group.rows) for group in bench.written] == [[b"a", b"b"], [b"c", b"d", b"e"]]


def test_a_group_is_synced_if_any_row_requests_it(bench: Bench) -> None:
    bench.add(b"a", sync=False)
    bench.run_pending()
    bench.add(b"b", sync=False)
    bench.add(b"c", sync=True)
    bench.groups.completed()
    bench.run_pending()
    assert [group.sync for group in bench.written] == [False, True]


def test_a_full_group_takes_no_more_rows(bench: Bench) -> None:
    third = bytes(group_commit.GROUP_BYTES_MAX // 3)
    for key in (b"a", b"b", b"c", b"d"):
        bench.groups.add(key, third, True, None)
    bench.run_pending()
    for _ in range(2):
        bench.groups.completed()
        bench.run_pending()
    assert [list(group.rows) for group in bench.written] == [[b"a", b"b", b"c"], [b"d"]]
    assert bench.groups.is_idle


def test_a_failure_is_reported_once_and_nothing_runs_after_it(bench: Bench) -> None:
    """R45: crash, never retry."""
    bench.add(b"a")
    bench.run_pending()
    bench.add(b"b")
    bench.groups.failed(OSError("disk"))
    bench.groups.failed(OSError("again"))
    bench.groups.completed()
    bench.add(b"c")
    bench.run_pending()
    assert [str(failure) for failure in bench.failures] == ["disk"]
    assert bench.ran == []
    assert len(bench.written) == 1
    assert bench.groups.is_idle


def test_a_callback_that_raises_does_not_stop_the_writing(bench: Bench) -> None:
    bench.groups.add(b"a", b"row", True, lambda: 1 // 0)
    bench.run_pending()
    bench.add(b"b")
    with pytest.raises(ZeroDivisionError):
        bench.groups.completed()
    bench.run_pending()
    bench.groups.completed()
    assert bench.ran == [b"b"]
