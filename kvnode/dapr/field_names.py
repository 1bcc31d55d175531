"""The names that requests may say, where each may stand, and what somebody meant who says one a little wrong.

Decides: which names there are in each place, and that a name which nearly is one of them, or is one of another place,
is refused with the right one.  Passed over, it would be a condition that nobody checked, or a value that never expires.
What resembles nothing is let through, as Dapr does: SDKs send more than this API knows, and metadata may be meant for
other stores (`partitionKey`).  Leaves to others: what the words mean (`options`), where they stand on the wire.

Names of JSON fields match in any case, as in Dapr's runtime; those of metadata and of a query do not.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from kvnode.dapr import errors

TTL_NAME = "ttlInSeconds"
SESSION_NAME = "sessionToken"
SIBLINGS_NAME = "siblings"


@dataclass(frozen=True, eq=False, slots=True)
class Place:
    """Where in a request names stand: what it is called, and the names that have a meaning there."""

    title: str
    names: frozenset[str]
    answered: Mapping[str, str] = field(default_factory=dict)
    """What answers call by another name, and the name that requests have for it."""


ITEM = Place("an item", frozenset({"key", "value", "etag", "metadata", "options", "contentType"}), {"data": "value"})
OPTIONS = Place("options", frozenset({"concurrency", "consistency"}))
METADATA = Place(
    "metadata",
    frozenset(
        {
            TTL_NAME,
            SESSION_NAME,
            SIBLINGS_NAME,
            "contentType",
            "concurrency",
            "consistency",
            "ttlExpireTime",
            "operation",
            "least",
        }
    ),
)
"""`ttlExpireTime` comes with what is read, and may go back with it."""
QUERY = Place("the query", frozenset({"concurrency", "consistency", "prefix", "page_limit", "page_token"}))
HEADERS = Place("the headers", frozenset({"concurrency", "consistency"}))
KEYS = Place("a bulk get", frozenset({"keys", "parallelism", "metadata"}))
TRANSACTION = Place("a transaction", frozenset({"operations", "metadata"}))
TRANSACTION_METADATA = Place("the metadata of a transaction", frozenset({"contentType"}))
STEP = Place("an operation", frozenset({"operation", "request"}))

_HOMES = {
    "etag": "the field etag of an item, or the header If-Match where the path names the key",
    "concurrency": "options.concurrency of an item, or ?concurrency=",
    "consistency": "options.consistency of an item, or ?consistency=",
    TTL_NAME: f"metadata.{TTL_NAME} of an item, or ?metadata.{TTL_NAME}=",
}
"""The words that change what a write does, and where they belong."""
_NAME_CHARS_MAX = 40
"""A longer name resembles none of these."""
_PREFIXES = ("metadata", "options")
_no_letters = re.compile(r"[^a-z0-9]+")


def check(place: Place, names: Iterable[str]) -> None:
    """Raise StateError if one of these names nearly is a word of the API, or belongs into another place."""
    for name in names:
        if name not in place.names and len(name) <= _NAME_CHARS_MAX and (complaint := _complaint(place, name)):
            raise errors.malformed(complaint)


@lru_cache(maxsize=1024)  # an SDK says the same unknown names with each request
def _complaint(place: Place, name: str) -> str:
    """Return what is wrong with a name that has no meaning in its place; "" if it resembles none that has."""
    said = _letters(name)
    near = place.answered.get(said) or next((word for word in sorted(place.names) if _resembles(said, word)), "")
    if near:
        return f'"{name}" in {place.title} is no word of this API: did you mean {near}?'
    for word, home in _HOMES.items():
        if _resembles(said, word):
            return f'"{name}" is not heeded in {place.title}: say it as {home}'
    return ""


def _letters(name: str) -> str:
    """Return what is left of a name without case, punctuation, and the place that it names itself."""
    letters = _no_letters.sub("", name.casefold())
    for prefix in _PREFIXES:
        if letters != prefix and letters.startswith(prefix):
            return letters.removeprefix(prefix)
    return letters


def _resembles(said: str, word: str) -> bool:
    """Return whether somebody who said this may have meant `word`.

    A letter or two are wrong, in a short word one that is not the first.  What begins with "ttl" means a time to live.
    """
    meant = _letters(word)
    if word == TTL_NAME and said.startswith("ttl") and said != "ttlexpiretime":
        return True
    if len(meant) <= 5:
        return said[:1] == meant[0] and _edits(said, meant) <= 1
    return _edits(said, meant) <= 2


def _edits(one: str, other: str) -> int:
    """Return how many letters must be added, removed, changed, or exchanged with the next, to make one of the other."""
    before: list[int] = []
    last = list(range(len(other) + 1))
    for i, letter in enumerate(one, 1):
        now = [i]
        for j, wanted in enumerate(other, 1):
            cost = min(last[j] + 1, now[j - 1] + 1, last[j - 1] + (letter != wanted))
            if i > 1 and j > 1 and letter == other[j - 2] and one[i - 2] == wanted:
                cost = min(cost, before[j - 2] + 1)
            now.append(cost)
        before, last = last, now
    return last[-1]
