"""How long a client leaves a busy key to other clients: after a conflict, and after a shared commit (R289).

Of the clients that commit a key at once, all but one waste their work. Each pause is random, and is measured in the
time of a commit, which grows with the number of clients that compete.
"""

from __future__ import annotations

from typing import Final

from kvclient import runtime
from kvclient.ops.updates.update import RACE_PAUSE_S

PAUSE_COMMITS: Final = 12
"""The longest pause after a conflict with another client, in units of the time that the failed commit took.

Commits that fail also occupy the key, and take longer the more clients compete. The pause grows with them.
"""
PAUSE_SHARE_MAX: Final = 0.125
"""The part of a call's remaining time that such a pause may take. The call may need many more tries."""
MAKE_WAY_COMMITS: Final = 2
MAKE_WAY_S_MAX: Final = 0.25
"""The average pause after a shared commit on a key that other clients want, in the same units, and its limit."""


def after_conflict_s(took_s: float, conflicts: int, left_s: float) -> float:
    """Return for how long to back off after `conflicts` consecutive ones, of which the last commit took `took_s`."""
    return runtime.fraction() * min(max(RACE_PAUSE_S, PAUSE_COMMITS * took_s) / conflicts, left_s * PAUSE_SHARE_MAX)


def after_shared_commit_s(calls: int, took_s: float) -> float:
    """Return for how long to make way for other clients after a commit of `calls` calls, which took `took_s`.

    A pause costs a client with batches little, because its next batch grows meanwhile. With one call at a time, it
    would lose its rate, so it does not pause.
    """
    commits = min(calls - 1, MAKE_WAY_COMMITS) * (0.5 + runtime.fraction())
    return min(commits * took_s, MAKE_WAY_S_MAX)
