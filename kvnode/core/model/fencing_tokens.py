"""The value from which a store's fencing token counter continues after a restore (R259).

A backup cannot know the tokens that were issued after it, by the lost cluster or by an earlier restore of the same
file. But no store issues a million tokens a second, so the time in microseconds is above them all. For example, a
counter is 7 in the backup. One restore continues from 1,800,000,000,000,000, and another, a minute later, from
1,800,000,060,000,000. Such numbers stay below 2^53, and so exact in any JSON parser, until the year 2255.
"""

from __future__ import annotations

from typing import Final

TOKENS_PER_MS: Final = 1000


def token_bound_at(time_ms: int) -> int:
    """Return a number above every token that a counter from 0 can have issued by `time_ms`."""
    return TOKENS_PER_MS * time_ms


def counter_after_restore(counter: int, unused_ms: int, restored_ms: int) -> int:
    """Return the value of a `counter` that was last written `unused_ms` before the restore at `restored_ms`."""
    # A counter that a user has set above the time keeps its lead, or every restore would continue from one value.
    return max(token_bound_at(restored_ms), counter + TOKENS_PER_MS * max(0, unused_ms))
