"""The three-way merge of a node's file into the cluster's store settings (R120, R122)."""

from __future__ import annotations

from dataclasses import fields

import pytest

from kvnode.config import StoreConfig, local, store_tables
from kvnode.core import membership
from kvnode.core.store_record import NO_RECORD, FileMemory, differences, merge, next_record, observe
from kvnode.server.cluster.view import initial_epoch


def tables(**stores):
    return store_tables.with_defaults({"default": {}, **stores})


def after(*history):
    """Return the record that results from changing the first tables to each of the others in turn."""
    record, current = NO_RECORD, history[0]
    for epoch, following in enumerate(history[1:], 2):
        record, current = next_record(record, following, differences(current, following), epoch), following
    return record


def merged(memory, file, record):
    return merge(memory, file, record.tables or memory.tables, record.changed_in)


OLD, MINUTE, HOUR = tables(s={}), tables(s={"ttl": 60}), tables(s={"ttl": 3600})
READ = FileMemory(OLD, {})


@pytest.mark.parametrize("file", [MINUTE, tables(), tables(s={}, new={"type": "set"})])
def test_an_edit_is_proposed_if_the_cluster_has_not_changed(file):
    assert merged(READ, file, NO_RECORD) == file


@pytest.mark.parametrize("file", [OLD, HOUR, tables()])
def test_no_file_overrides_a_later_change(file):
    assert merged(READ, file, after(OLD, MINUTE)) == MINUTE


def test_a_change_that_was_reverted_is_not_repeated_by_a_late_node():
    assert merged(READ, MINUTE, after(OLD, MINUTE, OLD)) == OLD
    added = tables(s={}, new={})
    assert merged(READ, added, after(OLD, added, OLD)) == OLD


def test_edits_of_other_keys_are_merged_with_a_later_change():
    file = tables(s={"consistency": "strong"})
    assert merged(READ, file, after(OLD, MINUTE)) == tables(s={"ttl": 60, "consistency": "strong"})


def test_a_store_that_the_file_never_had_stays():
    added = tables(s={}, new={"type": "set"})
    assert merged(READ, OLD, after(OLD, added)) == added


def test_a_file_that_has_caught_up_can_change_the_setting_again_but_not_bring_back_an_earlier_value():
    record = after(OLD, MINUTE)
    memory = observe(READ, MINUTE, record.tables, record.changed_in)
    assert merged(memory, HOUR, record) == HOUR
    assert merged(memory, OLD, record) == MINUTE
    record = after(OLD, MINUTE, HOUR)
    memory = observe(memory, HOUR, record.tables, record.changed_in)
    assert merged(memory, MINUTE, record) == HOUR


def test_the_record_remembers_a_bounded_number_of_removed_stores():
    record = after(OLD, *(tables(s={}, **{f"t{number}": {}}) for number in range(300)))
    assert len(record.changed_in) == 257
    assert "t298" in record.changed_in


def test_an_epoch_without_a_record_has_the_fields_of_release_0_3():
    epoch = initial_epoch(local(3))
    assert epoch.pack()[0] == 0x97  # an array of seven
    decided = epoch._replace(stores=after(OLD, MINUTE)._replace(fenced=("s",)))
    assert membership.unpack(decided.pack()) == decided
    with pytest.raises(ValueError, match="without a default store"):
        membership.unpack(epoch._replace(stores=NO_RECORD._replace(tables={"s": {}})).pack())


def test_every_field_of_a_store_belongs_to_the_record_or_to_the_ring():
    assert {*store_tables.FIELDS.values(), "name", "replicas", "q1", "q2"} == {f.name for f in fields(StoreConfig)}
