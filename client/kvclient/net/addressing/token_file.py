"""A token in a file, which may be replaced while the program runs, as a mounted Secret is."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from functools import lru_cache

from kvclient.errors import ConfigError
from kvclient.net.addressing.files import read_text

PIPES_MAX = 16
"""The number of pipes whose tokens a process remembers. The least recently used pipe would be read again."""


class TokenFile:
    """The path of a token file, and the last token that was found there."""

    def __init__(self, path: str, token: str) -> None:
        self._path = os.path.abspath(path)  # the program may change its directory
        self._token = token

    def read(self) -> str:
        """Return the token that the file holds now, or else the last one: the file may be in the middle of a change."""
        if os.path.isfile(self._path):  # opening a pipe could block
            with suppress(OSError, ConfigError):
                self._token = read_text(self._path).strip() or self._token
        return self._token


def token_file_in(variable: str) -> TokenFile | str:
    """Return the token file that a variable names, the token of a pipe, or "" if it is unset. Raises ConfigError."""
    token = token_in_file(variable)
    # A pipe has no second token. Once it is closed, a path such as /dev/fd/63 may name any file that the program opens.
    return TokenFile(os.environ[variable], token) if token and os.path.isfile(os.environ[variable]) else token


def token_in_file(variable: str) -> str:
    """Read a token from the file named by an environment variable; return "" if it is unset. Raises ConfigError."""
    if not (file := os.environ.get(variable)):
        return ""
    try:
        status = os.stat(file)
        text = _read_pipe(file, status.st_ino) if stat.S_ISFIFO(status.st_mode) else read_text(file)
    except OSError as error:
        raise ConfigError(f"{variable} is {file}, which cannot be read: {error.strerror}") from error
    except ConfigError as error:
        raise ConfigError(f"{variable} is {file}, but {error}") from error
    if not text.strip():  # a user who names a token file does not intend to connect anonymously
        raise ConfigError(f"{variable} is {file}, which contains no token: expected one line of text")
    return text.strip()


@lru_cache(maxsize=PIPES_MAX)
def _read_pipe(path: str, _inode: int) -> str:
    """Read a pipe once for all clients of the process. The inode tells apart the pipes that /dev/fd/63 has named."""
    if not (text := read_text(path)).strip():
        raise OSError(0, "the pipe has ended without a token")  # an error is not cached, so a later call tries again
    return text
