"""Tells the caller of a default call that found no majority which option needs none, and what that option risks."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from kvclient.errors import KvError, QuorumUnreachable

FOR_WRITE: Final = (
    "A default write needs a majority of the replicas, so bring back the missing nodes. With w = 1 in a store's"
    ' settings, a write at the level "eventual" needs only one, but it can be lost after it was acknowledged'
)
"""It does not advise `w=1` in the call, because such a put can lose to an earlier default put of its key."""
FOR_READ: Final = (
    "A default read needs a majority of the replicas, so bring back the missing nodes. With"
    ' consistency="eventual" for the call or its handle (in a command, --consistency eventual), it needs only one, but'
    " its result can be stale"
)
FOR_LISTING: Final = (
    "A default listing needs a majority of the replicas, so bring back the missing nodes. With complete=False (in a"
    " command, --no-complete; at the gateway, consistency=eventual), it needs only one, but it can miss recent writes"
)


def add(error: KvError, remedy: str) -> None:
    """Append `remedy` to the message of `error`, if a missing quorum is among its causes."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, QuorumUnreachable):
        cause = cause.__cause__
    if cause is not None and remedy not in str(error):  # calls that share a request share its error
        error.args = (f"{error}. {remedy}",)


async def of_default_read[T](reading: Awaitable[T]) -> T:
    """Return the result of `reading`, or raise its error with the remedy."""
    try:
        return await reading
    except KvError as error:
        add(error, FOR_READ)
        raise
