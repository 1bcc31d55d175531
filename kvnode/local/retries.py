"""Recognizes a program's retries from the order of its calls, so that random faults can leave them alone.

A handler calls A, B and C, and B gets an error. If A and C got theirs next, a correct program would use up its three
attempts. So the caller gets no error until it has passed B, and has come back to B with its next piece of work:

    A B!   A B C   A B C!

This is a heuristic, and it sees only the calls of one process.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from kvnode.local.sites import Site, SiteCall

RETRIES_MAX: Final = 256
"""The number of retries that a process follows. It then forgets the oldest."""
LOOP_KEYS_MAX: Final = 256
"""The number of keys up to which a loop that starts over is left alone."""
REPEATS_MAX: Final = 8
"""A caller that has repeated other sites this often, without a call at the failed one, has gone on to other work."""


@dataclass(eq=False)
class _Retry:
    """What a caller has done since an error."""

    failed: SiteCall
    newest_caller: int
    earlier_keys: set[str]
    """The other keys that the failed site has recently had."""
    keys: list[str] = field(default_factory=list)
    """The keys that the failed site has had since the error."""
    elsewhere: list[Site] = field(default_factory=list)
    """The calls since the last one at the failed site."""
    is_over: bool = False

    def spares(self, call: SiteCall) -> bool:
        """Follow a call, and return whether it may be part of this retry."""
        caller = call.callers[0]
        is_repetition = not self.keys and call.site == self.failed.site and call.key == self.failed.key
        # An attempt may have a new task or thread, as each request to the gateway does.
        if caller not in self.failed.callers and caller <= self.newest_caller:
            return False
        if call.site != self.failed.site:
            self.elsewhere.append(call.site)
            self.is_over = len(self.elsewhere) - len(set(self.elsewhere)) >= REPEATS_MAX
            return True
        is_in_loop = self._is_in_loop(call.key)
        # If the caller has other sites, they get the next error. Otherwise a short run would test only the first.
        is_spared = not self.keys or is_in_loop or bool(self.elsewhere)
        self.is_over = not (is_repetition or is_in_loop)
        self.keys.append(call.key)
        self.elsewhere.clear()
        return is_spared

    def _is_in_loop(self, key: str) -> bool:
        """Return whether the failed site is in a loop over keys that has started over, and has not yet ended."""
        first_key = self.keys[0] if self.keys else key
        return first_key in self.earlier_keys and key not in self.keys and len(self.keys) < LOOP_KEYS_MAX


class Retries:
    """The retries in progress. Threads share them without a lock, so each loop runs over a copy."""

    def __init__(self) -> None:
        self._retries: deque[_Retry] = deque(maxlen=RETRIES_MAX)
        self._unrepeated: deque[tuple[Site, str]] = deque(maxlen=RETRIES_MAX)
        """The sites and keys of failed calls. Any caller may repeat one, such as another thread of a pool."""
        self._recent: deque[SiteCall] = deque(maxlen=LOOP_KEYS_MAX)
        self._newest_caller = 0

    def spares(self, call: SiteCall) -> bool:
        """Follow a call, and return whether it may be part of a retry."""
        self._recent.append(call)
        self._newest_caller = max(self._newest_caller, *call.callers)
        is_spared = self._take_unrepeated(call)
        for retry in self._retries.copy():
            if not retry.is_over:
                is_spared |= retry.spares(call)
        return is_spared

    def expect(self, failed: SiteCall) -> None:
        """Note that a call gets an error."""
        keys = {each.key for each in self._recent.copy() if each.site == failed.site}
        self._retries.append(_Retry(failed, self._newest_caller, keys - {failed.key}))
        self._unrepeated.append((failed.site, failed.key))

    def cancel(self, call: SiteCall) -> None:
        """Undo `expect`."""
        self._take_unrepeated(call)
        for retry in self._retries.copy():
            if retry.failed is call:
                retry.is_over = True

    def _take_unrepeated(self, call: SiteCall) -> bool:
        try:
            self._unrepeated.remove((call.site, call.key))
        except (ValueError, IndexError):  # the latter if another thread has changed the queue
            return False
        return True
