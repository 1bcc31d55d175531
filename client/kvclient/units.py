"""Parse sizes and durations with units, such as "512 MiB", "100MB", "12h" and "1h30m".

Case is ignored. "MB" is a power of 1,000 and "MiB" of 1,024. Programs disagree on the meaning of a lone "M", so a size
or a duration with it is invalid.
"""

from __future__ import annotations

import re
from typing import Final

_CAPITAL_M: Final = re.compile(r"[0-9]\s*M(?![A-Za-z])")
_TERM: Final = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,9})?) ?([a-z]+) ?")
_LENGTH_MAX: Final = 64
_BYTES: Final = {
    **dict.fromkeys(("b", "byte", "bytes"), 1),
    **{f"{prefix}b": 1000**power for power, prefix in enumerate("kmgtp", 1)},
    **{prefix + suffix: 1024**power for power, prefix in enumerate("kmgtp", 1) for suffix in ("ib", "i")},
}
_MILLISECONDS: Final = {
    "ms": 1,
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
    **dict.fromkeys(("w", "week", "weeks"), 604_800_000),
}


def parse_bytes(text: str) -> int | None:
    """Parse a size with a unit, such as "512 MiB", into whole bytes. Return None if `text` is invalid.

    A positive size is never rounded down to 0, because 0 turns some limits off.
    """
    terms = _terms(text, _BYTES)
    return max(round(terms[0]), int(terms[0] > 0)) if len(terms) == 1 else None


def parse_milliseconds(text: str) -> float | None:
    """Parse a duration with units, such as "1h30m", into milliseconds. Return None if `text` is invalid."""
    terms = _terms(text, _MILLISECONDS)
    return sum(terms) if terms and not _CAPITAL_M.search(text) else None


def parse_seconds(text: str) -> float | None:
    """Parse a duration with units, such as "1h30m", into seconds. Return None if `text` is invalid."""
    milliseconds = parse_milliseconds(text)
    return None if milliseconds is None else milliseconds / 1000


def ambiguity(text: str) -> str:
    """Return an addition to the error for an invalid duration if its fault is the unit "M", and otherwise "".

    That unit means months in systemd, Grafana and other programs.
    """
    if _CAPITAL_M.search(text) and _terms(text, _MILLISECONDS):
        return '; "M" could mean minutes or months, so write "m" for minutes, or use days, such as "180d"'
    return ""


def _terms(text: str, units: dict[str, int]) -> list[float]:
    """Parse `text` as a series of numbers with units, and return each number multiplied by its unit's factor.

    Return an empty list if any part of the text has another form.
    """
    text = " ".join(text.lower().split())
    found = _TERM.findall(text) if len(text) <= _LENGTH_MAX and not _TERM.sub("", text) else []
    if any(unit not in units for _, unit in found):
        return []
    # Integer arithmetic keeps "1.1h" a whole number of seconds.
    return [int(number.replace(".", "")) * units[unit] / 10 ** len(number.partition(".")[2]) for number, unit in found]
