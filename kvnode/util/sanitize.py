"""Text of strangers, harmless: what is stored was written by somebody, and a terminal obeys what it is shown.

Decides: which characters give orders or hide what stands there: control characters (colours, titles, the clipboard,
lines written over), and those that turn the direction of writing.  Leaves to others: where text goes (`cli.show`,
`logs`).
"""

from __future__ import annotations

import re

_ORDERS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ud800-\udfff]")


def sanitize(text: str) -> str:
    r"""Return a text in which such characters are escaped as JSON does it (\u001b): JSON stays the same JSON.

    Line breaks and tabs stay.
    """
    return _ORDERS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def sanitize_line(text: str) -> str:
    """Do the same with line breaks too, for where a line is an entry."""
    return sanitize(text).replace("\n", "\\n")
