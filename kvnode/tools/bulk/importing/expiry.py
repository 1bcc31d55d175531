"""Read expiry times from a column of a table or a field of records, and refuse such a column if it is not used.

A number is a Unix time only if it has the digits of one: 10 for seconds or 13 for milliseconds, which covers the years
2001 to 2286. Read as a time, a duration such as 3600 or a date such as 20301231 would drop its row as long expired.
The other numbers that are accepted are those with which programs say "never".
"""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterable
from decimal import Decimal
from difflib import get_close_matches
from functools import lru_cache

from kvclient import InvalidRequest
from kvclient.wire.values import TTL_MS_MAX
from kvnode.tools.admin.output import as_json
from kvnode.tools.bulk import jsonl

_UNIX_TIME = re.compile(r"[1-9]\d{9}(?P<milliseconds>\d{3})?(?:\.\d{1,20})?", re.ASCII)
_WORD_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])|[\W_]+")
_EXPIRY_WORDS = re.compile(r"\b(?:ttl|exp|time to live|valid until)\b|expir")
_NAME_CHARS_MAX = 64
_GO_ZERO_TIME_S = -62_135_596_800
_NEVER_NUMBERS = (0, -1, 2**63, _GO_ZERO_TIME_S, _GO_ZERO_TIME_S * 1000)
"""The numbers that mean never. As a float, and so after jq or JavaScript, the largest 64-bit integer is 2**63."""
_NEVER_DATES = ("0001-01-01", "9999-12-31")
"""The dates of Go's zero time and of SQL's last day. They mean never in any zone, and so also without one."""
_YEAR_9999_S = 253_370_764_800
_DAY_S = 86_400


class UnexplainedExpiry(InvalidRequest):
    """The input has a column that is named like an expiry, and no option says what it means."""


def parse(column: str, text: str) -> int | None:
    """Return the expiry in a cell as `Line.expires_ms` has it. Raises InvalidRequest.

    An empty cell gives None. A time beyond the longest TTL means never.
    """
    if not (text := text.strip()):
        return None
    if _means_never(text):
        return jsonl.NEVER
    if unix := _UNIX_TIME.fullmatch(text):
        expires_ms = int(Decimal(text) * (1 if unix["milliseconds"] else 1000))
    else:
        try:
            expires_ms = jsonl.parse_time_ms(text)
        except ValueError as error:
            raise InvalidRequest(
                f"{as_json(column[:80])} must be a Unix time in seconds or milliseconds, or a time with a zone such as"
                f" 2030-12-31T23:59:59Z, not {text!r:.80}; if it is a duration, add the time of the export to it"
            ) from error
    return jsonl.NEVER if expires_ms > time.time() * 1000 + TTL_MS_MAX else expires_ms


def _means_never(text: str) -> bool:
    try:
        number = float(text)
    except ValueError:
        return text.lower() == "null" or text.startswith(_NEVER_DATES)
    first_s, last_s = _YEAR_9999_S - _DAY_S, _YEAR_9999_S + 366 * _DAY_S  # a day on each side allows for any zone
    return number in _NEVER_NUMBERS or first_s <= number <= last_s or first_s <= number / 1000 <= last_s


def likely_field(missing: str, names: Iterable[str]) -> str | None:
    """Return the first of `names` that is spelled like the expiry field `missing`, or is named like an expiry."""
    short = (name for name in names if len(name) <= _NAME_CHARS_MAX)
    return next((name for name in short if _is_named_like_an_expiry(name) or _is_spelled_like(missing, name)), None)


def unexplained(names: Iterable[str], data: Iterable[str]) -> list[str]:
    """Return those of `names` that are named like an expiry, unless `data` lists them as ordinary data."""
    suspects = [name for name in names if len(name) <= _NAME_CHARS_MAX and _is_named_like_an_expiry(name)]
    return [name for name in suspects if name.casefold() not in map(str.casefold, data)]


def refuse_unexplained(names: Iterable[str], data: Iterable[str]) -> None:
    """Raise `UnexplainedExpiry` if an import that has no expiry column meets a column that is named like one."""
    if suspects := unexplained(names, data):
        name = shlex.quote(as_json(suspects[0])[1:-1] if not suspects[0].isprintable() else suspects[0])
        others = f"; the same goes for {jsonl.field_names(suspects[1:])}" if suspects[1:] else ""
        raise UnexplainedExpiry(
            f"{as_json(suspects[0])} is named like an expiry, and ignoring it would import expired rows as valid; pass"
            f" --expiry-column {name} if it says when a row expires, or --data-column {name} if it is ordinary"
            f" data{others}"
        )


@lru_cache(maxsize=1024)
def _is_spelled_like(wanted: str, name: str) -> bool:
    return bool(get_close_matches(wanted.casefold(), [name.casefold()], cutoff=0.75))


@lru_cache(maxsize=1024)  # every record repeats its names
def _is_named_like_an_expiry(name: str) -> bool:
    return _EXPIRY_WORDS.search(_WORD_BOUNDARY.sub(" ", name).lower()) is not None
