"""Comparing addresses whose hosts may be spelled differently."""

from __future__ import annotations

import socket

import pytest

from kvnode.tools.admin import addresses


@pytest.mark.parametrize(
    ("ours", "theirs", "is_same", "looked_up"),
    [
        (("GONE", 1), ("gone", 1), True, set()),
        (("localhost", 1), ("127.0.0.1", 1), True, set()),
        (("db", 1), ("db", 2), False, set()),
        (("db", 1), ("db.example", 1), True, {"db", "db.example"}),
        (("db", 1), ("gone", 1), False, {"db", "gone"}),
    ],
)
def test_names_are_resolved_only_if_their_spelling_does_not_decide(monkeypatch, ours, theirs, is_same, looked_up):
    def resolve(host, port):
        hosts.add(host)
        if host == "gone":
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("192.0.2.1", 0))]

    hosts = set()
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert addresses.overlap([ours], [theirs]) == is_same
    assert hosts == looked_up
