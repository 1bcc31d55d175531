"""The table in which a test cluster's node notes its clients' writes."""

from itertools import count
from pathlib import Path

import pytest

from kvnode.server.process import writers


def test_a_restarted_node_keeps_the_clients_of_its_table():
    with writers.tables(["n1"]) as (variables, [table]):
        for client in ("a" * 16, "", "a" * 16, "b" * 16):
            writers.WriterTable(Path(variables[writers.VARIABLE], "n1")).note(client)
    assert [client for client, _ in table.last_writes()] == ["a" * 16, "", "b" * 16]


@pytest.mark.patches
def test_a_full_table_counts_its_older_clients_as_an_unknown_one_with_their_last_time(monkeypatch):
    monkeypatch.setattr(writers, "CLIENTS_MAX", 4)
    monkeypatch.setattr(writers, "monotonic", count(1).__next__)
    with writers.tables(["n1"]) as (_, [table]):
        for client in "abcdae":
            table.note(client * 16)
    assert dict(table.last_writes()) == {"": 4, "a" * 16: 5, "e" * 16: 6}
