"""Escape untrusted text so that it is safe to print to a terminal or a log.

Control characters can change colors and titles, write to the clipboard or overwrite lines, and bidirectional controls
can reorder text. Both are escaped.
"""

from __future__ import annotations

import re

_CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ud800-\udfff]")


def sanitize(text: str) -> str:
    r"""Escape control and bidirectional characters in JSON style (\u001b), keeping line feeds and tabs.

    JSON text still decodes to the same value.
    """
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def sanitize_line(text: str) -> str:
    """Escape control characters, bidirectional characters and line feeds, so that `text` prints as one line."""
    return text if text.isprintable() else sanitize(text).replace("\n", "\\n")
