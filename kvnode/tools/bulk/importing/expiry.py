"""Read expiry times from a column of a table or a field of records, and notice such a column if it is not used.

A number is a Unix time only if it has the digits of one: 10 for seconds or 13 for milliseconds, which covers the years
2001 to 2286. Read as a time, a duration such as 3600 or a date such as 20301231 would drop its row as long expired.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from decimal import Decimal
from functools import lru_cache

from kvclient import InvalidRequest
from kvclient.wire.values import TTL_MS_MAX
from kvnode.tools.admin.output import as_json
from kvnode.tools.bulk import jsonl

_UNIX_TIME = re.compile(r"[1-9]\d{9}(?P<milliseconds>\d{3})?(?:\.\d{1,20})?", re.ASCII)
_WORD_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])|[\W_]+")
_EXPIRY_WORDS = re.compile(r"\b(?:ttl|exp|time to live|valid until)\b|expir")
_NAME_CHARS_MAX = 64


def parse(column: str, text: str) -> int | None:
    """Return the expiry in a cell as `Line.expires_ms` has it. Raises InvalidRequest.

    An empty cell gives None. "null", 0 and a time beyond the longest TTL mean never.
    """
    if not (text := text.strip()):
        return None
    if text.lower() in ("null", "0", "0.0"):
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


def notice_of_unused(names: Iterable[str]) -> str:
    """Return a notice about the first of `names` that is named like an expiry, or "" if there is none."""
    for name in names:
        if len(name) <= _NAME_CHARS_MAX and _is_named_like_an_expiry(name):
            return (
                f"{as_json(name)} is not used as an expiry, so even expired rows are imported, with the store's TTL;"
                " if it holds expiry times, name it with --expiry-column"
            )
    return ""


@lru_cache(maxsize=1024)  # every record repeats its names
def _is_named_like_an_expiry(name: str) -> bool:
    return _EXPIRY_WORDS.search(_WORD_BOUNDARY.sub(" ", name).lower()) is not None
