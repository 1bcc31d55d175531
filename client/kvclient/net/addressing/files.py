"""Bounded reading of the small files that configure a client or a node: TOML, JSON, tokens and PEM.

A path may name something much larger than expected, such as a database dump or /dev/zero, so nothing here reads more
than a fixed limit.
"""

from __future__ import annotations

import codecs
import errno
import json
import logging
import os
import re
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any

from kvclient.errors import ConfigError

_log = logging.getLogger("kvclient")
FILE_BYTES_MAX = 1 << 20
JSON_BYTES_MAX = 4 << 20
"""Size limit of a JSON state file. The largest such file lists an address for each pair of 256 nodes, about 2 MiB."""
TOML_NESTING_MAX = 32
TOML_WORD_CHARS_MAX = 1000
"""Maximum length of a number or an unquoted key in a TOML file.

The limit is needed because Python cannot print an integer of more than 4,300 digits.
"""

_MARKS = (  # UTF-32 comes first, because its little-endian mark starts with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
# Closing quotes are optional, so that an unterminated string is scanned only once.
_STRING_OR_COMMENT = (
    r'(?s)"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'[^'\n]*+'?"
    r"|#[^\n]*+"
)


def read_bytes(path: str | os.PathLike[str], bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Return the contents of a file. Raises OSError, with errno EFBIG if it is larger than `bytes_max`."""
    with open(path, "rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise OSError(errno.EFBIG, f"the file is larger than the limit of {bytes_max:,} bytes", os.fspath(path))
    return data


def read_json(path: str | os.PathLike[str]) -> Any:
    """Parse a JSON file of at most `JSON_BYTES_MAX`. Raises OSError, or ValueError if it is invalid."""
    try:
        return json.loads(read_bytes(path, JSON_BYTES_MAX))
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error


def marked_encoding(data: bytes) -> str | None:
    """Return the codec that reads and removes the byte order mark at the start of `data`, or None if it has none."""
    return next((encoding for mark, encoding in _MARKS if data.startswith(mark)), None)


def read_text(path: str | os.PathLike[str]) -> str:
    """Return the text of a file that is UTF-8 or has a byte order mark, with every line ending as a line feed.

    Raises OSError, or ConfigError for any other encoding.
    """
    data = read_bytes(path)
    encoding = marked_encoding(data) or "utf-8"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"the file is not UTF-8: {error.reason} in line {line}; save it as UTF-8") from error
    if "\0" in text:
        raise ConfigError("the file is not UTF-8 text: it contains NUL bytes, as UTF-16 does; save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML. Raises ConfigError."""
    import tomllib  # it is slow to import, and a client that is given addresses never needs it

    _check_limits(text)
    try:
        return tomllib.loads(text.removeprefix("\ufeff") + "\n")  # an error in an unterminated line has no line number
    except ValueError as error:
        raise ConfigError(
            f"not valid TOML: {error}; correct the syntax, or remove a setting or table that is stated twice"
        ) from error


def _check_limits(text: str) -> None:
    """Raise ConfigError for text that must not reach `tomllib`.

    Nested brackets could overflow its stack, and a long dotted key would take quadratic time and memory.
    """
    bare = re.sub(_STRING_OR_COMMENT, "", text)
    depths = accumulate(1 if bracket in "[{" else -1 for bracket in re.sub(r"[^\[\]{}]+", "", bare))
    has_deep_key = re.search(rf"(?:\.[ \t\w-]*+){{{TOML_NESTING_MAX}}}", bare)
    if has_deep_key or any(depth > TOML_NESTING_MAX for depth in depths):
        raise ConfigError(f"not valid TOML: nested deeper than the limit of {TOML_NESTING_MAX} levels")
    if re.search(rf"\b\w{{{TOML_WORD_CHARS_MAX + 1}}}", bare):
        raise ConfigError(f"not valid TOML: a key or number exceeds the limit of {TOML_WORD_CHARS_MAX:,} characters")


def resolve_path(folder: Path, text: str) -> Path:
    """Return the path that `text` names in a cluster file in `folder`. A leading "~" or $HOME is the home directory.

    Taken literally, either would create a folder whose name is dangerous in a shell. A literal path that exists stays
    in use, because an earlier release may have put data there. Raises ConfigError if the home directory is unknown.
    """
    literal = folder / text
    if not text.startswith(("~", "$")) or os.path.lexists(literal):
        return literal
    expanded = os.path.expanduser(re.sub(r"^\$(?:HOME|\{HOME\})(?=/|$)", "~", text))
    first = expanded.partition("/")[0]
    if first == "~":
        raise ConfigError(f'the path "{text:.200}" needs a home directory, but there is none; write it in full')
    # Other variables differ from shell to shell, so a node would lose sight of its data if they were expanded.
    if first.startswith("$"):
        _warn_of_variable(first, literal)
    return folder / expanded


@lru_cache(maxsize=64)  # one command reads the file several times
def _warn_of_variable(variable: str, literal: Path) -> None:
    _log.warning("%s is not expanded, so the path %s is taken literally; write it in full", variable, literal)
