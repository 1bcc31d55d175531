"""Recognizes a program's retries from the order of its calls, so that random faults leave its third attempt alone.

A handler calls A, B and C, and B gets an error. If A and C got theirs next, a correct program would use up its three
attempts. So all calls count as a retry until the caller has passed B, and is back at B with its next piece of work.
In these examples, "!" marks a call that gets an error:

    A B!   A B C   A B C!

Some bugs need two errors, so the second attempt may get a random one. The third gets none. Its end is unknown, because
a loop inside the handler looks like the next piece of work, so the caller's next `QUIET_CALLS` calls are spared too.

A call that is spared without need can hide a bug. So X, which the handler has never called, still gets errors:

    A A!   A   X X!      the program's next loop
    A A!   X!            an `except` branch, which counts as the second attempt

A retry *starts over* if it repeats earlier calls too, as A here, and not only the failed one. `call_faults` passes each
call to `Retries.follow`, and each that gets an error to `Retries.expect`. This is a heuristic, and it sees only the
calls of one process.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf
from typing import Final

from kvnode.faults.sites import Site, SiteCall

RETRIES_MAX: Final = 256
"""The number of retries that a process follows. It then forgets the oldest."""
LOOP_KEYS_MAX: Final = 256
"""The number of keys up to which a loop that starts over is left alone."""
REPEATS_MAX: Final = 8
"""A caller that has repeated other sites this often, without a call at the failed one, has gone on to other work."""
SINGLE_SITES_MIN: Final = 2
"""A process that has repeated this many sites at once, and has never started over, retries each call by itself."""
QUIET_CALLS: Final = 24
"""The number of calls after a failed retry that count as its third attempt, wherever that seems to end."""


class Attempt(IntEnum):
    """The highest attempt to which a call may belong."""

    FIRST = 1
    SECOND = 2
    LAST = 3


@dataclass
class _Habits:
    """What its calls have shown of how a program retries. The number of the program's sites limits each set."""

    usual_sites: set[Site] = field(default_factory=set)
    """The sites that a handler may have, because they were called outside a retry, or in one that had started over."""
    usual_lines: set[str] = field(default_factory=set)
    """The lines that were called at another time than between an error and the return to its site."""
    repeated_at_once: set[Site] = field(default_factory=set)
    """The sites at which a failed call has come again without another call in between."""
    has_repeated: bool = False
    """Whether a failed call has come again at a site whose keys differ, which only a retry explains."""
    has_started_over: bool = False

    @property
    def retries_single_calls(self) -> bool:
        return len(self.repeated_at_once) >= SINGLE_SITES_MIN and not self.has_started_over


@dataclass(eq=False)
class _Retry:
    """What a caller has done since an error."""

    habits: _Habits
    failed: SiteCall
    newest_caller: float
    """The number of the newest thread or task at the time of the error. Any later one may carry out the retry too."""
    earlier_keys: set[str]
    """The other keys that the failed site has recently had."""
    earlier_sites: set[Site]
    """The sites of the recent calls."""
    attempt: Attempt
    quiet_calls: int
    """The number of further calls that belong to this retry even if it seems to be over."""
    outer_sites: set[Site]
    """The sites in whose `except` branch the call has failed. A call at one of them shows that the branch has ended."""
    has_begun: bool = False
    keys: list[str] = field(default_factory=list)
    """The keys that the failed site has had since the error."""
    other_sites: list[Site] = field(default_factory=list)
    """The sites of the calls since the last one at the failed site."""
    has_started_over: bool = False
    """Whether the caller has made earlier calls again, and not only the failed one."""
    is_over: bool = False

    @property
    def has_returned(self) -> bool:
        """Whether the caller has been back at the failed site."""
        return bool(self.keys)

    @property
    def is_following(self) -> bool:
        return not self.is_over or self.quiet_calls > 0

    def concerns(self, call: SiteCall) -> bool:
        """Return whether a call may come from the caller that got the error."""
        caller = call.callers[0]
        # An attempt may have a new task or thread, as each request to the gateway does.
        return caller in self.failed.callers or caller > self.newest_caller

    def follow(self, call: SiteCall) -> Attempt:
        """Follow a call, and return its attempt as far as this retry can tell."""
        self.has_begun = True
        # A handler that starts over may reach a new site only now. Otherwise, that is the program's next loop.
        may_be_in_handler = call.site in self.earlier_sites or self.habits.has_started_over
        is_quiet = self.quiet_calls > 0 and may_be_in_handler
        self.quiet_calls = max(0, self.quiet_calls - 1)
        is_included = not self.is_over and self._advance(call)
        return self.attempt if is_included or is_quiet else Attempt.FIRST

    def _advance(self, call: SiteCall) -> bool:
        """Note a call, which may end this retry, and return whether the call belongs to the retry."""
        if call.site == self.failed.site:
            return self._advance_at_failed_site(call)
        return self._advance_at_other_site(call)

    def _advance_at_failed_site(self, call: SiteCall) -> bool:
        is_first_return = not self.has_returned
        is_repetition = is_first_return and call.key == self.failed.key
        is_in_loop = self._is_in_loop(call.key)
        if is_repetition and self.earlier_keys:
            self.habits.has_repeated = True
        if is_first_return and (is_in_loop or self.other_sites):
            self.has_started_over = True
            self.habits.has_started_over = True
        elif is_repetition:
            self.habits.repeated_at_once.add(call.site)
        # If the caller has other sites, they get the next error. Otherwise a short run would test only the first.
        is_included = is_first_return or is_in_loop or bool(self.other_sites)
        self.is_over = not (is_repetition or is_in_loop)
        self.keys.append(call.key)
        self.other_sites.clear()
        return is_included

    def _advance_at_other_site(self, call: SiteCall) -> bool:
        may_be_in_handler = self.has_started_over or call.site in self.habits.usual_sites
        is_next_loop = call.site in self.other_sites and not may_be_in_handler
        has_left_branch = call.site in self.outer_sites
        has_retried_single_call = self.has_returned and self.habits.retries_single_calls
        if is_next_loop or has_left_branch or has_retried_single_call:
            self.is_over = True
            return False
        self.other_sites.append(call.site)
        repeats = len(self.other_sites) - len(set(self.other_sites))
        self.is_over = repeats >= REPEATS_MAX
        is_usual = may_be_in_handler or call.site.line in self.habits.usual_lines
        # An `except` branch that uses the failed key repeats the call, or checks its outcome.
        # Only errors lead to it, so it gets its faults in the second attempt, or never.
        is_last_repetition = call.key == self.failed.key and self.attempt is Attempt.LAST
        return self.has_returned or is_usual or is_last_repetition

    def _is_in_loop(self, key: str) -> bool:
        """Return whether the failed site is in a loop over keys that has started over, and has not yet ended."""
        first_key = self.keys[0] if self.keys else key
        return first_key in self.earlier_keys and key not in self.keys and len(self.keys) < LOOP_KEYS_MAX


class Retries:
    """The retries in progress. Threads share them without a lock, so each loop runs over a copy."""

    def __init__(self) -> None:
        self._retries: deque[_Retry] = deque(maxlen=2 * RETRIES_MAX)
        self._unrepeated: deque[tuple[Site, str, Attempt]] = deque(maxlen=RETRIES_MAX)
        """The sites and keys of failed calls. Any caller may repeat one, such as another thread of a pool."""
        self._opening_keys: dict[Site, str] = {}
        """The key with which a retry began at a site, until the site has that key outside the beginning of a retry."""
        self._recent: deque[SiteCall] = deque(maxlen=LOOP_KEYS_MAX)
        self._newest_caller = 0
        self._habits = _Habits()

    def follow(self, call: SiteCall) -> Attempt:
        """Follow a call, and return the highest attempt to which it may belong."""
        self._recent.append(call)
        self._newest_caller = max(self._newest_caller, *call.callers)
        followers = [retry for retry in self._retries.copy() if retry.is_following and retry.concerns(call)]
        retries = [retry for retry in followers if not retry.is_over]
        is_after_error = any(not retry.has_returned for retry in retries)
        if not is_after_error:
            self._habits.usual_lines.add(call.site.line)
        self._note_opening(call, [retry for retry in retries if not retry.has_begun])
        attempts = [retry.follow(call) for retry in followers]
        if all(retry.is_over or retry.has_started_over for retry in retries):
            self._habits.usual_sites.add(call.site)
        return max([self._take_unrepeated(call), *attempts])

    def is_except_branch(self, site: Site) -> bool:
        """Return whether the line of a site has only been called between an error and the return to its site."""
        return site.line not in self._habits.usual_lines

    def _note_opening(self, call: SiteCall, beginning: list[_Retry]) -> None:
        """Recognize a third attempt after an error that seemed to be the first: it begins with the same call."""
        is_same_opening = self._opening_keys.get(call.site) == call.key
        if not beginning:
            if is_same_opening:
                self._opening_keys.pop(call.site, None)
        elif not self.is_except_branch(call.site):  # which follows every error
            self._opening_keys[call.site] = call.key
            if is_same_opening:
                for retry in beginning:
                    retry.attempt = Attempt.LAST
                    # A program that never repeats a call has only dropped two pieces of work.
                    if self._habits.has_repeated:
                        retry.quiet_calls = QUIET_CALLS

    def expect(self, failed: SiteCall, attempt: Attempt) -> None:
        """Note that a call of this attempt gets an error."""
        interrupted = self._interrupted_by(failed)
        for retry in interrupted:
            retry.attempt = Attempt.LAST
        next_attempt = Attempt.SECOND if attempt is Attempt.FIRST and not interrupted else Attempt.LAST
        recent = self._recent.copy()
        # The caller is also followed alone, because a concurrent task's call can look like the end of its retry.
        for newest_caller in (self._newest_caller, inf):
            retry = _Retry(
                self._habits,
                failed,
                newest_caller,
                earlier_keys={each.key for each in recent if each.site == failed.site} - {failed.key},
                earlier_sites={each.site for each in recent},
                attempt=next_attempt,
                quiet_calls=QUIET_CALLS if attempt is Attempt.SECOND else 0,
                outer_sites={each.failed.site for each in interrupted},
            )
            self._retries.append(retry)
        if not interrupted:  # a branch's next call with this key may belong to a much later error
            self._unrepeated.append((failed.site, failed.key, next_attempt))

    def _interrupted_by(self, failed: SiteCall) -> list[_Retry]:
        """Return the retries in whose `except` branch a call has failed."""
        if not self.is_except_branch(failed.site):
            return []
        return [
            each for each in self._retries.copy() if not (each.is_over or each.has_returned) and each.concerns(failed)
        ]

    def cancel(self, call: SiteCall) -> None:
        """Undo `expect`."""
        self._take_unrepeated(call)
        for retry in self._retries.copy():
            if retry.failed is call:
                retry.is_over = True
                retry.quiet_calls = 0

    def _take_unrepeated(self, call: SiteCall) -> Attempt:
        """Forget the failed call that `call` repeats, and return the attempt of `call`. Without one, it is `FIRST`."""
        for attempt in (Attempt.LAST, Attempt.SECOND):
            with suppress(ValueError, IndexError):  # the latter if another thread has changed the queue
                self._unrepeated.remove((call.site, call.key, attempt))
                return attempt
        return Attempt.FIRST
