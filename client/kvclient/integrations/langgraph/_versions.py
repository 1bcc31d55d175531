"""Channel versions, which must all be comparable within a thread.

A new thread uses integers, which release 0.5 can continue. A thread from one of LangGraph's own savers keeps its
strings, which start with a number of 32 digits. Their random suffix is not needed, because no key contains a version.
"""

from __future__ import annotations

from typing import Any

from langgraph.checkpoint.base import Checkpoint


class _First(int):
    """A first version, which can be compared with both kinds.

    LangGraph also asks for one in the middle of a thread, to take a snapshot of a channel that was never written.
    """

    def __lt__(self, other: Any) -> bool:
        return bool(_in_form_of(other, self) < other) if isinstance(other, str) else super().__lt__(other)

    def __gt__(self, other: Any) -> bool:
        return bool(_in_form_of(other, self) > other) if isinstance(other, str) else super().__gt__(other)


def next_version(current: Any) -> Any:
    if current is None:
        return _First(1)
    return _in_form_of(current, int(current.partition(".")[0]) + 1) if isinstance(current, str) else current + 1


def with_plain_versions(checkpoint: Checkpoint) -> Checkpoint:
    """Return a copy of `checkpoint` in which each first version has the type of the other versions."""
    example = next((each for each in checkpoint.get("channel_versions", {}).values() if isinstance(each, str)), 0)

    def plain(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: plain(each) for name, each in value.items()}
        return _in_form_of(example, value) if isinstance(value, _First) else value

    versions = ("channel_versions", "versions_seen")
    return {name: plain(value) if name in versions else value for name, value in checkpoint.items()}


def _in_form_of(example: object, number: int) -> Any:
    """Return the version `number` as a string if `example` is one, and otherwise as a plain integer."""
    return f"{number:032}.0" if isinstance(example, str) else int(number)
