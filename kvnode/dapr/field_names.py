"""Detection of misspelled and misplaced field names in requests.

A name that resembles a known one, or that belongs in another part of the request, is rejected with a suggestion.
Ignoring it could skip a condition or store a value that never expires. Other unknown names are accepted, as in Dapr:
SDKs send extra fields, and metadata such as `partitionKey` may be meant for other stores.

Metadata also carries a program's own names, such as `operationId` or `eta`. There, only a close misspelling of an
option in `_CORRECT_LOCATIONS` is rejected.

JSON field names are case-insensitive, as in Dapr's runtime. Metadata and query parameter names are case-sensitive.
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
class Location:
    """A part of a request that holds named fields, such as the query string.

    `title` names the part in error messages, and `names` lists its valid field names.
    """

    title: str
    names: frozenset[str]
    response_aliases: Mapping[str, str] = field(default_factory=dict)
    """Maps a field name used in responses to the name that requests use for the same field."""
    is_free_form: bool = False
    """Whether this part of a request may also hold names that the calling program defines, as metadata does."""


ITEM = Location("an item", frozenset({"key", "value", "etag", "metadata", "options", "contentType"}), {"data": "value"})
OPTIONS = Location("options", frozenset({"concurrency", "consistency"}))
METADATA = Location("metadata", frozenset({TTL_NAME, "concurrency", "consistency"}), is_free_form=True)
QUERY = Location(
    "the query",
    frozenset({"concurrency", "consistency"})
    | {"prefix", "match", "separator", "after", "before", "reverse", "page_limit", "page_token"},
)
HEADERS = Location("the headers", frozenset({"concurrency", "consistency"}))
KEYS = Location("a bulk get", frozenset({"keys", "parallelism", "metadata"}))
TRANSACTION = Location("a transaction", frozenset({"operations", "metadata"}))
TRANSACTION_METADATA = Location("the metadata of a transaction", frozenset(), is_free_form=True)
STEP = Location("an operation", frozenset({"operation", "request"}))
STRAY = Location("options or metadata at this level", frozenset(), is_free_form=True)

_CORRECT_LOCATIONS = {
    "etag": "the etag field of an item, or the If-Match header if the key is in the path",
    "concurrency": "options.concurrency of an item, or ?concurrency=",
    "consistency": "options.consistency of an item, or ?consistency=",
    TTL_NAME: f"metadata.{TTL_NAME} of an item, or ?metadata.{TTL_NAME}=",
}
"""Maps the name of each write option to a description of its correct place in a request, for error messages."""
_NAME_CHARS_MAX = 40
"""Maximum length of a field name that is checked for misspellings. A longer one cannot resemble a known name."""
_CONDITIONS = ("etag", "ifmatch", "ifnonematch")
_PREFIXES = ("metadata", "options")
_ttl_with_unit = re.compile(r"ttl(in)?(s|secs?|seconds?|ms|millis|milliseconds|mins?|minutes|hours|days)?")
_no_letters = re.compile(r"[^a-z0-9]+")


def check(location: Location, names: Iterable[str]) -> None:
    """Raise StateError if any of `names` is a misspelled field name or belongs in another part of the request."""
    for name in names:
        if name not in location.names and len(name) <= _NAME_CHARS_MAX and (problem := _diagnose(location, name)):
            raise errors.malformed(problem)


def is_condition(name: str) -> bool:
    """Return whether `name` is "etag" or a header that holds one, in any letter case and punctuation."""
    return _normalize(name) in _CONDITIONS


@lru_cache(maxsize=1024)  # An SDK sends the same unknown names with every request.
def _diagnose(location: Location, name: str) -> str:
    """Return the error message for a name that is unknown in `location`, or "" if it resembles no known name."""
    given = "etag" if is_condition(name) and not location.is_free_form else _normalize(name)
    resembles = _closely_resembles if location.is_free_form else _resembles
    near = location.response_aliases.get(given) or next(
        (known for known in sorted(location.names) if resembles(given, known)), ""
    )
    if near:
        return f'unknown name "{name}" in {location.title}: did you mean {near}?'
    for known, correct_location in _CORRECT_LOCATIONS.items():
        if resembles(given, known):
            return f'"{name}" is not supported in {location.title}: use {correct_location}'
    return ""


def _normalize(name: str) -> str:
    """Return `name` in lower case, without punctuation and without a leading "metadata" or "options"."""
    letters = _no_letters.sub("", name.casefold())
    for prefix in _PREFIXES:
        if letters != prefix and letters.startswith(prefix):
            return letters.removeprefix(prefix)
    return letters


def _resembles(given: str, known: str) -> bool:
    """Return whether the normalized name `given` is a likely misspelling of `known`.

    The edit distance may be at most 2. If `known` has five letters or fewer, the distance may be at most 1, and the
    first letters must match. A name that starts with "ttl" counts as a misspelling of `ttlInSeconds`.
    """
    meant = _normalize(known)
    if known == TTL_NAME and given.startswith("ttl") and given != "ttlexpiretime":
        return True
    if len(meant) <= 5:
        return given[:1] == meant[0] and edit_distance(given, meant) <= 1
    return edit_distance(given, meant) <= 2


def _closely_resembles(given: str, known: str) -> bool:
    """Return whether `given` is almost certainly a misspelling of the option name `known`.

    This is stricter than `_resembles`: it does not match other words, such as "eta", "concurrent" or "ttlPolicy".
    """
    if known == TTL_NAME:
        return _ttl_with_unit.fullmatch(given) is not None or edit_distance(given, _normalize(known)) <= 2
    return edit_distance(given, known) <= (1 if len(known) > 5 else 0)


def edit_distance(one: str, other: str) -> int:
    """Return the edit distance of two strings, counting insertions, deletions, substitutions and adjacent swaps."""
    before: list[int] = []
    last = list(range(len(other) + 1))
    for i, letter in enumerate(one, 1):
        now = [i]
        for j, other_letter in enumerate(other, 1):
            cost = min(last[j] + 1, now[j - 1] + 1, last[j - 1] + (letter != other_letter))
            if i > 1 and j > 1 and letter == other[j - 2] and one[i - 2] == other_letter:
                cost = min(cost, before[j - 2] + 1)
            now.append(cost)
        before, last = last, now
    return last[-1]
