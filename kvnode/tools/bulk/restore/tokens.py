"""The values that a restore gives to a store's fencing token counter, so that no token is issued twice (R259).

The old cluster may have issued more tokens after the backup. A restore therefore raises the counter to a bound that
grows with time, and that no lost token can exceed (see `fencing_tokens`). There are two values:

- `skipped` follows from the backup alone. `kvnode up --restore` and `kvnode node --restore` write it, because they may
  read no clock (R146). The nodes raise it when they issue the first token.
- `raised` also counts the time since the backup. `kvnode restore` writes it, also in a partial restore, of which the
  nodes know nothing.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from kvnode.core.model.fencing_tokens import counter_after_restore, token_bound_at
from kvnode.tools.bulk.backup.archive import Summary

TOKENS_SKIPPED = 2**32
"""What a restore adds to each counter without a clock. At 1,000 locks per second, that covers 49 days."""
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def backup_time_ms(summary: Summary) -> int:
    """Return when a backup was taken, in Unix milliseconds."""
    taken_at = summary.snapshot_at or summary.until
    return max(1, (taken_at.replace(tzinfo=taken_at.tzinfo or UTC) - _UNIX_EPOCH) // timedelta(milliseconds=1))


def _saved(summary: Summary, store: str) -> int:
    """Return the value that the store's counter has in the backup, or 0 if it has none."""
    tally = summary.stores.get(store)
    return (tally and tally.lock_tokens) or 0


def skipped(summary: Summary, store: str) -> int:
    """Return the least value of the store's counter after a restore. It follows from the backup alone."""
    counter = _saved(summary, store)
    bound = token_bound_at(backup_time_ms(summary))
    if counter > bound:  # a user has set it above the bound, and it keeps that lead
        return counter + TOKENS_SKIPPED
    # A counter that an earlier restore has raised is close to the bound. Skipping past it would outrun the time by up
    # to 71 minutes, in which a restore of an older backup would issue smaller tokens.
    return min(counter + TOKENS_SKIPPED, bound)


def is_capped(summary: Summary, store: str) -> bool:
    """Return whether the store's counter skips less than `TOKENS_SKIPPED`."""
    return skipped(summary, store) < _saved(summary, store) + TOKENS_SKIPPED


def raised(summary: Summary, store: str, now_ms: int) -> int:
    """Return the value of the store's counter after a restore at the cluster time `now_ms`."""
    return counter_after_restore(skipped(summary, store), now_ms - backup_time_ms(summary), now_ms)
