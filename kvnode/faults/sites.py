"""A call site: the place in a program at which `kvnode chaos` injects a fault.

A site is a line together with the line that called its function, so that a shared helper does not hide its callers.
The gateway and the command line see no lines. They use the request's method and the family of its key instead, because
"order-7" and "order-8" probably come from one line, and "stock" from another.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import Final, NamedTuple

from kvnode.util.sanitize import sanitize_line

ANY: Final = "*"
"""The family of names and random tokens."""
_FIRST_WORD: Final = re.compile(r"([A-Z]?[a-z]+(?:[A-Z][a-z]+)*|[A-Z]+)\d*(?![A-Za-z\d])")
_HEXADECIMAL: Final = re.compile(r"[a-fA-F\d]{6,}(?![A-Za-z\d])")
_EMAIL_ADDRESS: Final = re.compile(r"[A-Za-z\d.+]+@")


class Site(NamedTuple):
    """A place that makes one kind of call."""

    line: str
    """Such as "/app/shop.py:26" or "POST /v1.0/state (order*)"."""
    method: str
    called_from: str = ""

    def __str__(self) -> str:
        text = f"`{self.method}` at {shown(self.line)}"
        return f"{text} (called from {shown(self.called_from)})" if self.called_from else text


class SiteCall(NamedTuple):
    """One call at a site."""

    site: Site
    key: str
    callers: tuple[int, ...]
    """The thread or task, and then those that wait for it. A later thread or task has a higher number."""
    library_line: str = ""
    """The line of an installed package that makes the call, if any. Only a sweep uses this and `variant`."""
    variant: str = ""
    """What sets a call of the gateway or the command line apart from others, such as "with a condition"."""


def shown(line: str) -> str:
    """Return a line as a report names it, relative to the working directory."""
    with suppress(OSError):
        line = line.removeprefix(os.path.join(os.getcwd(), ""))
    return sanitize_line(line)


def family(key: str) -> str:
    """Return "order*" for "order-7", "stock" for "stock", and `ANY` for a key that does not begin with a word."""
    key = key.rpartition("||")[2]  # without Dapr's app id
    found = _FIRST_WORD.match(key)
    if found is None or _HEXADECIMAL.match(key) or _EMAIL_ADDRESS.match(key):
        return ANY
    word = f"{found[1]:.40}"
    return word if word == key else word + ANY
