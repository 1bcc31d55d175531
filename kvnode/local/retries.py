"""Recognizes a program's retries from the order of its calls, so that random faults can leave them alone.

A handler calls A, B and C, and B gets an error. If A and C got theirs next, a correct program would use up its three
attempts. So the caller gets no error until it has passed B, and has come back to B with its next piece of work:

    A B!   A B C   A B C!

A call that is spared without need can hide a bug. So X, which the handler has never called, still gets errors:

    A A!   A   X X!      the program's next loop
    A A!   X!            an `except` branch

This is a heuristic, and it sees only the calls of one process.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from math import inf
from typing import Final

from kvnode.local.sites import Site, SiteCall

RETRIES_MAX: Final = 256
"""The number of retries that a process follows. It then forgets the oldest."""
LOOP_KEYS_MAX: Final = 256
"""The number of keys up to which a loop that starts over is left alone."""
REPEATS_MAX: Final = 8
"""A caller that has repeated other sites this often, without a call at the failed one, has gone on to other work."""
SINGLE_SITES_MIN: Final = 3
"""A process that has repeated this many sites at once, and has never started over, retries each call by itself."""


@dataclass
class _Observed:
    """What the calls of a process have shown. The number of the program's sites limits each set."""

    usual_sites: set[Site] = field(default_factory=set)
    """The sites that a handler may have, because they were called outside a retry, or in one that had started over."""
    usual_lines: set[str] = field(default_factory=set)
    """The lines that were called at another time than between an error and the return to its site."""
    repeated_at_once: set[Site] = field(default_factory=set)
    has_started_over: bool = False

    @property
    def retries_single_calls(self) -> bool:
        return len(self.repeated_at_once) >= SINGLE_SITES_MIN and not self.has_started_over


@dataclass(eq=False)
class _Retry:
    """What a caller has done since an error."""

    observed: _Observed
    failed: SiteCall
    newest_caller: float
    """Any later thread or task may carry out the retry too."""
    earlier_keys: set[str]
    """The other keys that the failed site has recently had."""
    keys: list[str] = field(default_factory=list)
    """The keys that the failed site has had since the error."""
    elsewhere: list[Site] = field(default_factory=list)
    """The calls since the last one at the failed site."""
    has_started_over: bool = False
    """Whether the caller has made earlier calls again, and not only the failed one."""
    is_over: bool = False

    def concerns(self, call: SiteCall) -> bool:
        """Return whether a call may come from the caller that got the error."""
        caller = call.callers[0]
        # An attempt may have a new task or thread, as each request to the gateway does.
        return caller in self.failed.callers or caller > self.newest_caller

    def spares(self, call: SiteCall) -> bool:
        """Follow a call, and return whether it may be part of this retry."""
        if call.site != self.failed.site:
            return self._spares_other_site(call)
        is_repetition = not self.keys and call.key == self.failed.key
        is_in_loop = self._is_in_loop(call.key)
        if not self.keys and (is_in_loop or self.elsewhere):
            self.has_started_over = True
            self.observed.has_started_over = True
        elif is_repetition:
            self.observed.repeated_at_once.add(call.site)
        # If the caller has other sites, they get the next error. Otherwise a short run would test only the first.
        is_spared = not self.keys or is_in_loop or bool(self.elsewhere)
        self.is_over = not (is_repetition or is_in_loop)
        self.keys.append(call.key)
        self.elsewhere.clear()
        return is_spared

    def _spares_other_site(self, call: SiteCall) -> bool:
        has_returned = bool(self.keys)
        may_be_in_handler = self.has_started_over or call.site in self.observed.usual_sites
        is_next_loop = call.site in self.elsewhere and not may_be_in_handler
        if is_next_loop or (has_returned and self.observed.retries_single_calls):
            self.is_over = True
            return False
        self.elsewhere.append(call.site)
        self.is_over = len(self.elsewhere) - len(set(self.elsewhere)) >= REPEATS_MAX
        is_usual = may_be_in_handler or call.site.line in self.observed.usual_lines
        # An `except` branch that uses the failed key repeats the call, or checks its outcome.
        return has_returned or is_usual or call.key == self.failed.key

    def _is_in_loop(self, key: str) -> bool:
        """Return whether the failed site is in a loop over keys that has started over, and has not yet ended."""
        first_key = self.keys[0] if self.keys else key
        return first_key in self.earlier_keys and key not in self.keys and len(self.keys) < LOOP_KEYS_MAX


class Retries:
    """The retries in progress. Threads share them without a lock, so each loop runs over a copy."""

    def __init__(self) -> None:
        self._retries: deque[_Retry] = deque(maxlen=2 * RETRIES_MAX)
        self._unrepeated: deque[tuple[Site, str]] = deque(maxlen=RETRIES_MAX)
        """The sites and keys of failed calls. Any caller may repeat one, such as another thread of a pool."""
        self._recent: deque[SiteCall] = deque(maxlen=LOOP_KEYS_MAX)
        self._newest_caller = 0
        self._observed = _Observed()

    def spares(self, call: SiteCall) -> bool:
        """Follow a call, and return whether it may be part of a retry."""
        self._recent.append(call)
        self._newest_caller = max(self._newest_caller, *call.callers)
        is_spared = self._take_unrepeated(call)
        retries = [retry for retry in self._retries.copy() if not retry.is_over and retry.concerns(call)]
        is_after_error = any(not retry.keys for retry in retries)
        for retry in retries:
            is_spared |= retry.spares(call)
        if not is_after_error:
            self._observed.usual_lines.add(call.site.line)
        if all(retry.is_over or retry.has_started_over for retry in retries):
            self._observed.usual_sites.add(call.site)
        return is_spared

    def expect(self, failed: SiteCall) -> None:
        """Note that a call gets an error."""
        keys = {each.key for each in self._recent.copy() if each.site == failed.site}
        # The caller is also followed alone, because a concurrent task's call can look like the end of its retry.
        for newest_caller in (self._newest_caller, inf):
            self._retries.append(_Retry(self._observed, failed, newest_caller, keys - {failed.key}))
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
