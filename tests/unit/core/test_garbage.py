"""When the size of the live data says that a compaction is worthwhile (R95)."""

from __future__ import annotations

from kvnode.core.garbage import GarbageEstimate

GB = 10**9


def holding(live_bytes: int) -> GarbageEstimate:
    estimate = GarbageEstimate()
    estimate.observe(live_bytes, 0)
    return estimate


def test_a_third_of_garbage_is_compacted_and_on_a_full_disk_much_less() -> None:
    estimate = holding(GB)
    assert [estimate.is_worth_compacting(GB * tenths // 10, is_full=False) for tenths in (11, 16)] == [False, True]
    assert [estimate.is_worth_compacting(GB * tenths // 10, is_full=True) for tenths in (10, 11)] == [False, True]


def test_deletes_of_compressible_values_count_although_the_files_are_smaller_than_the_data() -> None:
    estimate = holding(GB)
    estimate.observe(GB // 2, 0)
    assert estimate.is_worth_compacting(GB // 10, is_full=False)
    estimate.on_started()
    estimate.on_abandoned()
    assert estimate.is_worth_compacting(GB // 10, is_full=False)


def test_a_compaction_that_frees_nothing_is_not_repeated() -> None:
    estimate = holding(GB)
    estimate.on_started()
    estimate.on_compacted(3 * GB)
    assert not estimate.is_worth_compacting(3 * GB, is_full=True)


def test_files_are_mostly_garbage_from_three_times_the_size_of_the_data() -> None:
    assert [holding(GB).is_mostly_garbage(GB * tenths // 10) for tenths in (29, 31)] == [False, True]


def test_deletes_during_a_compaction_cause_another() -> None:
    estimate = holding(GB)
    estimate.on_started()
    estimate.observe(0, 1000)
    estimate.on_compacted(GB // 5)
    assert estimate.is_worth_compacting(GB // 5, is_full=False)
