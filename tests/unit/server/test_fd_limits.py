"""A process keeps descriptors for itself: clients cannot take what the storage engine needs for its next log."""

from __future__ import annotations

import logging

import pytest

from kvnode.config import Limits
from kvnode.server import fd_limits


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> dict[str, tuple[int, int]]:
    """A system with the usual limit, which a test may set, and a process that has changed nothing."""
    limit = {"now": (1024, 1 << 20)}
    monkeypatch.setattr(fd_limits.resource, "getrlimit", lambda which: limit["now"])
    monkeypatch.setattr(fd_limits.resource, "setrlimit", lambda which, both: limit.update(now=both))
    return limit


def test_the_usual_limit_is_raised_so_that_everything_fits(system: dict[str, tuple[int, int]]) -> None:
    limits = Limits()
    assert fd_limits.fitted(limits, 3) == limits
    soft, hard = system["now"]
    assert limits.places_max + limits.files_open_max < soft < 4096, "no more than it needs"
    assert hard == 1 << 20


@pytest.mark.parametrize("allowed", [128, 256, 1024])
def test_where_that_is_forbidden_fewer_clients_are_taken_and_it_is_said(
    system: dict[str, tuple[int, int]], allowed: int, caplog: pytest.LogCaptureFixture
) -> None:
    system["now"] = (allowed // 2, allowed)
    with caplog.at_level(logging.WARNING):
        fitting = fd_limits.fitted(Limits(), 3)
    assert fitting.places_max + fitting.files_open_max + 40 <= allowed
    assert f"takes {fitting.connections_max} clients, not the 1024 of connections_max" in caplog.text


def test_a_limit_that_suffices_is_left_alone(system: dict[str, tuple[int, int]]) -> None:
    system["now"] = (50_000, 50_000)
    assert fd_limits.gateway_connections(1024, 3) == 1024
    assert system["now"] == (50_000, 50_000)


def test_a_gateway_leaves_half_to_grpc(system: dict[str, tuple[int, int]]) -> None:
    system["now"] = (256, 256)
    assert 8 <= fd_limits.gateway_connections(1024, 3) < (256 - 64) / 2
