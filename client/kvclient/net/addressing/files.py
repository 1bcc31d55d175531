"""Bounded reading of the small files that configure a client or a node: TOML, JSON, tokens and PEM.

A path may name something much larger than expected, such as a database dump or /dev/zero, so nothing here reads more
than a fixed limit.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import re
from functools import lru_cache
from pathlib import Path
from typing import Any

from kvclient.errors import ConfigError

_log = logging.getLogger("kvclient")
FILE_BYTES_MAX = 1 << 20
JSON_BYTES_MAX = 4 << 20
"""Size limit of a JSON state file. The largest such file lists an address for each pair of 256 nodes, about 2 MiB."""
TOML_KEY_PARTS_MAX = 32
TOML_WORD_CHARS_MAX = 2000
_TOML_KEY_PART = r"""[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+"""
_TOML_TOO_LONG = rf"(?:\.{_TOML_KEY_PART}){{{TOML_KEY_PARTS_MAX}}}|\b\w{{{TOML_WORD_CHARS_MAX + 1}}}"
"""Matches a dotted key or a number beyond its limit, also in a string or a comment.

`tomllib` needs quadratic time and memory for a dotted key, and Python cannot print an integer of over 4,300 digits.
"""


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


def read_text(path: str | os.PathLike[str]) -> str:
    """Return the text of a UTF-8 file, with every line ending as a line feed.

    Raises OSError, or ConfigError for any other encoding.
    """
    try:
        text = read_bytes(path).decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"the file is not UTF-8: {error.reason} in line {line}; save it as UTF-8") from error
    if "\0" in text:
        raise ConfigError("the file is not UTF-8 text: it contains NUL bytes, as UTF-16 does; save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML. Raises ConfigError."""
    import tomllib  # it is slow to import, and a client that is given addresses never needs it

    if found := re.search(_TOML_TOO_LONG, text):
        line = text.count("\n", 0, found.start()) + 1
        raise ConfigError(
            f"line {line} exceeds the limit of {TOML_KEY_PARTS_MAX} parts in a dotted key, or of"
            f" {TOML_WORD_CHARS_MAX:,} characters in a word or number; shorten it"
        )
    try:
        tables = tomllib.loads(text + "\n")  # without a final line break, an error in the last line has no line number
        repr(tables)  # dotted keys add levels without recursion, and an error message must be able to quote any value
    except RecursionError as error:
        raise ConfigError("its arrays or tables are nested too deeply; remove the extra brackets") from error
    except ValueError as error:
        raise ConfigError(
            f"not valid TOML: {error}; correct the syntax, or remove a setting or table that is stated twice"
        ) from error
    return tables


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
