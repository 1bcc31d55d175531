"""Warnings about a listen address that is exposed without authentication, or unreachable for peers."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvnode import config as configuration
from kvnode.config.security import SecurityConfig
from kvnode.server.process import process


@pytest.mark.parametrize(
    ("listens_on", "others", "expected"),
    [
        (["127.0.0.1"], "127.0.0.1", ""),
        (["::1", "127.0.0.1"], "localhost", ""),
        (["0.0.0.0"], "192.0.2.2", "anyone who can reach 0.0.0.0 port 7401 can read and change all data"),
        (
            ["127.0.0.1", "192.0.2.1"],
            "127.0.0.1",
            "anyone who can reach 192.0.2.1 port 7401 can read and change all data",
        ),
        (["127.0.1.1"], "192.0.2.2", "other machines cannot reach this node"),
    ],
)
def test_node_warns_if_it_is_exposed_or_unreachable(
    caplog: pytest.LogCaptureFixture, listens_on: list[str], others: str, expected: str
) -> None:
    config = configuration.local(3)
    config = replace(config, nodes=(config.nodes[0], *(replace(node, host=others) for node in config.nodes[1:])))
    view, listener = SimpleNamespace(local=0), SimpleNamespace(addresses=listens_on)
    process._warn_of_exposure(SimpleNamespace(config=config, view=view, listener=listener))  # type: ignore[arg-type]
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == bool(expected)
    assert all(warning.startswith(expected) for warning in warnings)


def test_node_with_authentication_does_not_warn_of_exposure(caplog: pytest.LogCaptureFixture) -> None:
    """S4"""
    config = replace(configuration.local(1), security=SecurityConfig(clients="users"))
    view, listener = SimpleNamespace(local=0), SimpleNamespace(addresses=["192.0.2.1"])
    process._warn_of_exposure(SimpleNamespace(config=config, view=view, listener=listener))  # type: ignore[arg-type]
    assert not caplog.records


@pytest.mark.parametrize(
    ("clients", "listen", "bound"),
    [
        ("users", "0.0.0.0", ""),
        ("users", "::", ""),
        ("users", "192.0.2.1", "192.0.2.1"),
        ("open", "0.0.0.0", "0.0.0.0"),
    ],
)
def test_a_wildcard_covers_both_families_only_with_authentication(clients: str, listen: str, bound: str) -> None:
    """S4"""
    assert replace(configuration.local(1), security=SecurityConfig(clients=clients)).bind_host(listen) == bound
