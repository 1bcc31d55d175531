"""The table in which a test cluster's node notes its clients' writes."""

from pathlib import Path

from kvnode.server.process import writers


def test_a_restarted_node_keeps_the_clients_of_its_table():
    with writers.tables(["n1"]) as (variables, [table]):
        for client in ("a" * 16, "", "a" * 16, "b" * 16):
            writers.WriterTable(Path(variables[writers.VARIABLE], "n1")).note(client)
    assert [client for client, _ in table.last_writes()] == ["a" * 16, "", "b" * 16]


def test_a_full_table_counts_the_clients_that_it_drops_as_an_unknown_one(monkeypatch):
    monkeypatch.setattr(writers, "CLIENTS_MAX", 3)
    with writers.tables(["n1"]) as (_, [table]):
        for client in "abcd":
            table.note(client * 16)
    assert [client for client, _ in table.last_writes()] == ["", "d" * 16]
