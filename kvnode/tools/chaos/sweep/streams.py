"""The standard streams of a program that runs many times: each run gets the same input, and its last lines are kept."""

from __future__ import annotations

import os
import re
import select
from contextlib import suppress
from typing import IO, Final

from kvnode.util.sanitize import sanitize_line

LINES_MAX: Final = 20
LINE_CHARS_MAX: Final = 500
OUTPUT_BYTES_MAX: Final = 16 << 20
"""The size at which all but the end of the output is dropped."""
_CHUNK_BYTES: Final = 1 << 16
_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
_OWN_FRAME: Final = re.compile(
    r'^  File "(?:.*/)?(?:kvclient|kvnode/testing)/[\w/]+\.py", line \d+, in .*\n(?:    .*\n)*', re.MULTILINE
)
"""A frame of the client or the injector in a traceback. These alone would fill `LINES_MAX`."""


class Input:
    """A pipe that replays what earlier runs have got of our stdin, and then continues with the rest.

    Reading all of stdin first would hang on a pipe that stays open, as under many CI systems. A terminal counts as
    empty, because the user does not see the program's prompts.
    """

    def __init__(self, copy: IO[bytes]) -> None:
        self._copy = copy.fileno()
        self._sent_bytes = 0
        self.descriptor, writing = os.pipe()
        os.set_blocking(writing, False)
        self._pipe = os.fdopen(writing, "wb", buffering=0)

    def feed(self) -> None:
        """Pass on one chunk, without waiting."""
        if self._pipe.closed:
            return
        chunk = os.pread(self._copy, _CHUNK_BYTES, self._sent_bytes) or self._read_more()
        if chunk:
            self._sent_bytes += self._pipe.write(chunk) or 0
        elif chunk is not None:
            self._pipe.close()

    def _read_more(self) -> bytes | None:
        """Return the next bytes of stdin, which are empty at its end, or None if none have arrived."""
        chunk = b""
        with suppress(OSError):  # `nohup` leaves a stdin that cannot be read
            if not os.isatty(0):
                if not select.select([0], [], [], 0)[0]:
                    return None
                chunk = os.read(0, _CHUNK_BYTES)
        os.write(self._copy, chunk)
        return chunk

    def close(self) -> None:
        """Close the pipe."""
        self._pipe.close()
        os.close(self.descriptor)


def _tail(output: IO[bytes]) -> bytes:
    size = os.fstat(output.fileno()).st_size
    return os.pread(output.fileno(), _CHUNK_BYTES, max(0, size - _CHUNK_BYTES))


def trim(output: IO[bytes]) -> None:
    """Keep a file to which the program appends within its limit."""
    if os.fstat(output.fileno()).st_size > OUTPUT_BYTES_MAX:
        tail = _tail(output)
        output.truncate(0)
        output.write(tail)


def last_lines(output: IO[bytes]) -> list[str]:
    """Return the last lines that are not blank, as safe text, and without kvnode's part of a traceback."""
    text = _COLOUR.sub("", _tail(output).decode(errors="replace"))
    lines = _OWN_FRAME.sub("", text).expandtabs().splitlines()
    return [sanitize_line(line[:LINE_CHARS_MAX]) for line in lines if line.strip()][-LINES_MAX:]
