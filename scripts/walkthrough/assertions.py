"""Assertions and error formatting for the steps of the walk-through."""

from __future__ import annotations

from collections.abc import Awaitable

from rich.markup import escape

from kvclient import EtagMismatch


class StepFailed(Exception):
    """A step of the walk-through failed. The message gives the expected and the actual result."""


def expect(holds: bool, message: str) -> None:
    """Raise StepFailed with `message` if `holds` is false."""
    if not holds:
        raise StepFailed(message)


async def expect_mismatch(write: Awaitable[object]) -> EtagMismatch:
    """Await a conditional write that must fail, and return its EtagMismatch."""
    try:
        await write
    except EtagMismatch as lost:
        expect(
            lost.outcome == "not applied", f"a failed condition has the outcome {lost.outcome}, expected 'not applied'"
        )
        return lost
    raise StepFailed("the write was applied, but its condition should have failed")


def reason(error: BaseException) -> str:
    """Return the message of an exception, or of the first exception in a group, escaped for rich."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return escape(str(error) or repr(error))
