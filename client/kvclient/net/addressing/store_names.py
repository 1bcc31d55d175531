"""Warnings about store names that look mistyped.

A store that the cluster file does not declare has the settings of "default", so a typing mistake would silently drop
settings such as a TTL or strong-only writes.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable

NAMES_MAX = 1024
"""Maximum number of undeclared store names that one client checks for typing mistakes.

A program that uses more names than this is assumed to generate them.
"""
_SIMILARITY_MIN = 0.75
_PREDECLARED = ("default", "statestore", "counters", "sets", "siblings")
"""The stores of a default local cluster. The user may not know them, so "accounts" is no mistake for "counters"."""
_SHORT_NAME_MAX = 4
"""One new letter often turns a name of this length into another word, such as "sets" into "seats" or "pets"."""
_log = logging.getLogger(__name__)


def closest(name: str, declared: Iterable[str]) -> str | None:
    """Return the declared name that `name` is probably a misspelling of, or None.

    Names of a numbered series, such as "shard1" and "shard2", are not misspellings of each other.
    """
    try:
        import difflib  # it is slow to import, and a client that uses only declared stores never needs it
    except ImportError, OSError:  # the process may be exiting, or have no file descriptor left
        return None

    pattern = re.sub(r"\d+", "0", name)
    candidates = {each.casefold(): each for each in declared if re.sub(r"\d+", "0", each) != pattern}
    typed = name.casefold()
    plausible = [each for each in candidates if each not in _PREDECLARED or _is_slip(typed, each)]
    near = difflib.get_close_matches(typed, plausible, 1, _SIMILARITY_MIN)
    return candidates[near[0]] if near else None


def _is_slip(typed: str, meant: str) -> bool:
    """Return whether `typed` is `meant` with at most one letter omitted, added, replaced or swapped."""
    if len(meant) > _SHORT_NAME_MAX:
        for at in range(len(meant) + 1):
            if typed[:at] == meant[:at] and typed[at + 1 :] in (meant[at:], meant[at + 1 :]):
                return True
    for at, letter in enumerate(meant):
        before = meant[:at]
        after = meant[at + 1 :]
        if typed in (before + after, before + 2 * letter + after, before + after[:1] + letter + after[1:]):
            return True
    return False


class StoreNames:
    """The undeclared store names that one client has used."""

    def __init__(self) -> None:
        self._checked: set[str] = set()

    def check(self, name: str, declared: Iterable[str]) -> None:
        """Log a warning the first time that a valid store name is undeclared but close to a declared one."""
        if name in declared or name in self._checked or len(self._checked) >= NAMES_MAX:
            return
        self._checked.add(name)
        if (meant := closest(name, declared)) is not None:
            _log.warning(
                "store %r is not declared in the cluster, so it has the settings of 'default'; did you mean %r?",
                name,
                meant,
            )
