"""Turns the per-key errors of a call on many keys into one exception."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, cast

from kvclient.errors import KvError, Outcome, advise_without_id

KEYS_NAMED_MAX: Final = 5
"""How many failed keys a message names. `failed_keys` has them all."""


def raise_first_error[Key, T](results: Mapping[Key, T | KvError]) -> dict[Key, T]:
    """Return `results` if none is an error. Otherwise raise the first error, with a note that names its key."""
    failed = [(key, result) for key, result in results.items() if isinstance(result, KvError)]
    if failed:
        key, error = failed[0]
        error.add_note(f"the call failed for {len(failed)} of {len(results)} keys; this is the error of {key!r:.80}")
        raise error
    return cast("dict[Key, T]", results)


def raise_batch_error(results: Mapping[str, object]) -> None:
    """Raise the first error among the `results` of a program's keys, if there is one, naming all that failed."""
    failed = {key: result for key, result in results.items() if isinstance(result, KvError)}
    if not failed:
        return
    error = next(iter(failed.values()))
    error.failed_keys = tuple(failed)
    named = ", ".join(f"{key!r:.80}" for key in error.failed_keys[:KEYS_NAMED_MAX])
    rest = f" and {len(failed) - KEYS_NAMED_MAX} more" if len(failed) > KEYS_NAMED_MAX else ""
    advise_without_id(error, "repeat the call for the keys that failed")
    error.args = (f"{error}; {len(failed)} of {len(results)} keys failed: {named}{rest}", *error.args[1:])
    raise error


def raise_write_error(results: Mapping[str, object]) -> None:
    """Like `raise_batch_error`, for writes. The error has the outcome of them all."""
    try:
        raise_batch_error(results)
    except KvError as error:
        widen_outcome(error, combined_outcome(results))
        raise


def combined_outcome[Key](results: Mapping[Key, object]) -> Outcome:
    """Return the outcome of a batch of writes."""
    outcomes = {result.outcome if isinstance(result, KvError) else "applied" for result in results.values()}
    if outcomes <= {"applied"}:
        return "applied"
    return "partial" if "applied" in outcomes else "unknown" if "unknown" in outcomes else "not applied"


def widen_outcome(error: KvError, outcome: Outcome) -> None:
    """Give `error` the `outcome` of its whole call, if it would wrongly report that nothing was applied."""
    if error.outcome == "not applied" and outcome != "not applied":
        error.outcome = outcome
        verb = "may have" if outcome == "unknown" else "has"
        # A note would not do: logs and the command line show only the message, which may say "nothing was applied".
        error.args = (f"{error}; however, the call {verb} changed other keys", *error.args[1:])
