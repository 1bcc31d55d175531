"""The real clock that a node reads."""

from __future__ import annotations

from kvnode.server.runtime import RealClock, real_runtime


async def test_offset_moves_the_wall_clock_but_not_the_monotonic_clock() -> None:
    """R4: clock skew tests set an offset at startup and change it while the node runs."""
    clock, right = real_runtime(offset_ms=3_600_000).clock, RealClock()
    assert isinstance(clock, RealClock)
    before_ms, before_s = right.wall_ms(), clock.monotonic_s()
    assert clock.wall_ms() >= before_ms + 3_600_000
    clock.offset_ms = -3_600_000
    assert clock.wall_ms() < before_ms
    assert before_s <= clock.monotonic_s() < before_s + 3000
