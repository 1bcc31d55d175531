"""Short names for stored values, which the checker compares and a report shows. Nothing is ever unpickled."""

from __future__ import annotations

import pickletools
import re
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from kvclient.content import is_json
from kvclient.wire.integers import parse_integer
from kvnode.testing.checker.operation import Value

VALUE_CHARS_MAX: Final = 80
_PICKLE_BYTES_MAX: Final = 200
_PICKLE_HEADER: Final = re.compile(rb"\x80[\x02-\x05]")
_CONSTANTS: Final = re.compile("UNICODE|STRING|BYTES|^(BIN)?(INT|LONG[14]?$|FLOAT)")
"""Matches the opcodes of a pickle whose argument is part of the value."""


def short_value(content: bytes) -> Value:
    """Return a name of bounded size for a stored value: the integer, the text, or its beginning and a hash."""
    if not content:
        return None
    if (number := parse_integer(content)) is not None:
        return number
    head = content[1 : VALUE_CHARS_MAX + 2]
    if is_json(content):
        text = head.decode(errors="backslashreplace")
    elif _PICKLE_HEADER.match(head):
        return _hashed(_pickle_text(content[1:_PICKLE_BYTES_MAX]), content)
    else:
        text = repr(head)
    return text if len(head) <= VALUE_CHARS_MAX else _hashed(text, content)


def _hashed(text: str, content: bytes) -> str:
    return f"{text[:VALUE_CHARS_MAX]}...{blake2b(content, digest_size=8).hexdigest()}"


@lru_cache(maxsize=1024)
def _pickle_text(head: bytes) -> str:
    """List the strings and numbers at the beginning of a pickle. `genops` only parses it."""
    constants = []
    with suppress(ValueError, OverflowError, MemoryError):  # it is cut off, or is no pickle
        for opcode, argument, _ in pickletools.genops(head):
            if _CONSTANTS.search(opcode.name):
                constants.append(repr(argument))
    return f"a pickle with {', '.join(constants)}" if constants else "a pickle"


def plain(value: Value) -> str:
    """Return a value as text, without the number of its write."""
    return "nothing" if value is None else re.sub(r" #\d+$", "", str(value))


def readable(value: Value) -> str:
    """Return a value for a report. A few digits of its hash tell it from others that begin alike."""
    return re.sub(r"\.\.\.([0-9a-f]{4})[0-9a-f]{12}$", r"... (hash \1)", plain(value))
