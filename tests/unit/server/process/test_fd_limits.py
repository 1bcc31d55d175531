"""A process reserves file descriptors, so that clients cannot take those that the storage engine needs."""

from __future__ import annotations

import logging

import pytest

from kvnode.config import Limits
from kvnode.server.process import fd_limits


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> dict[str, tuple[int, int]]:
    """A fake RLIMIT_NOFILE with a typical default, which a test may change."""
    limit = {"now": (1024, 1 << 20)}
    monkeypatch.setattr(fd_limits.resource, "getrlimit", lambda which: limit["now"])
    monkeypatch.setattr(fd_limits.resource, "setrlimit", lambda which, both: limit.update(now=both))
    return limit


def test_default_limit_is_raised_to_fit_the_configuration(system: dict[str, tuple[int, int]]) -> None:
    limits = Limits()
    assert fd_limits.fit_limits(limits, 3) == limits
    soft, hard = system["now"]
    assert limits.sockets_max + limits.files_open_max < soft < 24_000, "no more than it needs"
    assert limits.user_connections_max == 10_000
    assert hard == 1 << 20


@pytest.mark.parametrize("allowed", [128, 256, 1024])
def test_low_hard_limit_reduces_connections_and_logs_a_warning(
    system: dict[str, tuple[int, int]], allowed: int, caplog: pytest.LogCaptureFixture
) -> None:
    system["now"] = (allowed // 2, allowed)
    with caplog.at_level(logging.WARNING):
        fitting = fd_limits.fit_limits(Limits(), 3)
    assert fitting.sockets_max + fitting.files_open_max + 40 <= allowed
    assert f"accepts {fitting.connections_max} clients instead of connections_max = 20000" in caplog.text
    assert fitting.user_connections_max == fitting.connections_max - fitting.connections_max // 2


def test_one_user_keeps_ten_thousand_slots_with_16384_files_and_nothing_is_warned_about(
    system: dict[str, tuple[int, int]], caplog: pytest.LogCaptureFixture
) -> None:
    system["now"] = (1024, 16_384)
    with caplog.at_level(logging.WARNING):
        fitting = fd_limits.fit_limits(Limits(), 3)
        assert not caplog.text
        fd_limits.fit_limits(Limits(connections_max=30_000), 3)
    assert "instead of connections_max = 30000" in caplog.text
    assert fitting.sockets_max + fitting.files_open_max < 16_384
    assert fitting.user_connections_max == 10_000 < fitting.connections_max - 1024


def test_limit_is_raised_as_far_as_a_system_with_an_unreported_maximum_allows(
    system: dict[str, tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_limit(which: int, both: tuple[int, int]) -> None:
        if both[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        system["now"] = both

    system["now"] = (256, fd_limits.resource.RLIM_INFINITY)
    monkeypatch.setattr(fd_limits.resource, "setrlimit", set_limit)
    assert fd_limits.raise_limit(21_000) == system["now"][0] == 10_240


def test_sufficient_limit_is_not_changed(system: dict[str, tuple[int, int]]) -> None:
    system["now"] = (50_000, 50_000)
    assert fd_limits.gateway_connections(1024, 3) == 1024
    assert system["now"] == (50_000, 50_000)


def test_gateway_leaves_half_of_its_descriptors_to_grpc(system: dict[str, tuple[int, int]]) -> None:
    system["now"] = (256, 256)
    assert 8 <= fd_limits.gateway_connections(1024, 3) < (256 - 64) / 2
