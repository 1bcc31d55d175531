"""Warnings about the errors that a batch call returns as values, which a program can easily overlook."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from kvclient.errors import KvError

INTERVAL_S: Final = 60.0
STORES_MAX: Final = 1024
"""The number of stores whose last warning is remembered. Beyond it, the oldest is forgotten."""
_log = logging.getLogger(__name__)


class BatchWarnings:
    """Limits one client's warnings to one for each store in `INTERVAL_S`."""

    def __init__(self) -> None:
        self._quiet_until_s: dict[str, float] = {}

    def check(self, call: str, store: str, results: Mapping[str, object], now_s: float) -> None:
        """Log a warning if any of the `results` of the method `call` is an error."""
        failed = [key for key, result in results.items() if isinstance(result, KvError)]
        if not failed or now_s < self._quiet_until_s.get(store, now_s):
            return
        self._quiet_until_s[store] = now_s + INTERVAL_S
        if len(self._quiet_until_s) > STORES_MAX:
            del self._quiet_until_s[next(iter(self._quiet_until_s))]
        _log.warning(
            "%s failed for %d of %d keys in store %r, first for %.80r with %r; pass raise_errors=True to raise the"
            " error, or raise_errors=False if the program checks the returned values",
            call, len(failed), len(results), store, failed[0], results[failed[0]],
        )  # fmt: skip
