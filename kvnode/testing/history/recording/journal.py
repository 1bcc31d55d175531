"""The private directory through which other processes send their records to a history.

    settings.json   the release and the limit of the history
    cluster         the addresses of its cluster, from the first client of any process
    clients         the ids of the other processes' recorded clients, one on each line
    callers         the ids of processes that have called a recorded gateway, one on each line
    records         one line for each record, and another whenever it changes

Each process appends blocks of zeros to `records`, maps them into its memory, and copies its lines there, before the
request is sent and after the reply has arrived. That needs no system call, and the lines outlive the process. One that
is killed therefore leaves its calls in progress with unknown outcomes. The kill can also cut a line short, so each
line begins with a line break. All processes of a machine share the monotonic clock.
"""

from __future__ import annotations

import mmap
import os
import shutil
import tempfile
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import ceil
from pathlib import Path
from typing import Final

import msgspec

from kvclient import recording
from kvnode import __version__
from kvnode.testing.history.recording.records import Record

BYTES_PER_CALL: Final = 2000
"""The file's limit for each call of `calls_max`. The two lines of a call usually take a quarter of this."""
_BYTES_MIN: Final = 1 << 20
_BLOCK_BYTES_MAX: Final = 1 << 17

_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(tuple[str, Record]).decode


class Journal:
    """A recording's directory, as any process sees it."""

    def __init__(self, directory: Path) -> None:
        """Open an existing directory. Raises OSError, or ValueError if another release has made it."""
        self.directory = directory
        version, self.calls_max = msgspec.json.decode((directory / "settings.json").read_bytes(), type=tuple[str, int])
        if version != __version__:
            raise ValueError(f"it has kvnode {__version__}, but the history has {version}")
        self._bytes_max = _BYTES_MIN + BYTES_PER_CALL * self.calls_max
        self._writer = os.urandom(6).hex()  # unlike a process id, this is never reused
        self._file = os.open(directory / "records", os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW)
        self._block: mmap.mmap
        self._block_bytes = self._free_bytes = 0
        self._has_room = True
        weakref.finalize(self, os.close, self._file).atexit = False  # the program's exit hooks may still make calls

    @classmethod
    def create(cls, calls_max: int) -> Journal:
        """Make a directory, which is deleted at the latest when this process exits."""
        directory = Path(tempfile.mkdtemp(prefix="kvnode-history-")).absolute()
        (directory / "settings.json").write_bytes(_encode((__version__, calls_max)))
        for name in ("clients", "callers", "records"):
            (directory / name).touch(0o600)
        journal = cls(directory)
        weakref.finalize(journal, _delete, directory, os.getpid())
        return journal

    def delete(self) -> None:
        """Delete the directory."""
        _delete(self.directory, os.getpid())

    def claim(self, addresses: Sequence[str]) -> bool:
        """Return whether `addresses` belong to the recorded cluster. The first caller chooses that cluster."""
        if not self.addresses() and self.directory.exists():
            with tempfile.NamedTemporaryFile(dir=self.directory) as draft, suppress(FileExistsError):
                draft.write(",".join(addresses).encode())
                draft.flush()
                os.link(draft.name, self.directory / "cluster")
        return not set(addresses).isdisjoint(self.addresses())

    def addresses(self) -> list[str]:
        """Return the addresses of the recorded cluster, if it is chosen."""
        try:
            return (self.directory / "cluster").read_text().split(",")
        except FileNotFoundError:
            return []

    def add_client(self, client_id: str) -> None:
        """Note that a client is recorded. If that fails, its writes make the history incomplete."""
        self._add_line("clients", client_id)

    def add_caller(self, process: int) -> None:
        """Note that a process has called a gateway. The watchdog of `kvnode chaos` then takes it for no launcher."""
        self._add_line("callers", str(process))

    def _add_line(self, name: str, line: str) -> None:
        with suppress(OSError), (self.directory / name).open("ab", buffering=0) as file:
            if file.tell() < self._bytes_max:
                file.write(f"\n{line}".encode())

    def clients(self) -> list[str]:
        """Return the ids that `add_client` has noted."""
        return (self.directory / "clients").read_text().split()

    def append(self, record: Record) -> bool:
        """Write a record, and return whether there is room for more. Raises OSError or ValueError."""
        line = b"\n" + _encode((self._writer, record))
        self._free_bytes -= len(line)
        if self._free_bytes < 0:
            self._add_block(len(line))
        self._block.write(line)
        return self._has_room

    def _add_block(self, line_bytes: int) -> None:
        """Continue in a new block, of which `line_bytes` are taken. Blocks grow, so a short process wastes little."""
        wanted = max(line_bytes, min(2 * self._block_bytes, _BLOCK_BYTES_MAX))
        size = ceil(wanted / mmap.ALLOCATIONGRANULARITY) * mmap.ALLOCATIONGRANULARITY
        if os.write(self._file, bytes(size)) < size:  # in a sparse file, a full disk would crash the program
            raise OSError("the disk is full")
        end = os.lseek(self._file, 0, os.SEEK_CUR)
        self._block = mmap.mmap(self._file, size, offset=end - size)
        self._block_bytes = size
        self._free_bytes = size - line_bytes
        self._has_room = end < self._bytes_max

    @property
    def is_empty(self) -> bool:
        """Whether no process has written a record."""
        return not os.fstat(self._file).st_size

    def records(self) -> Iterator[tuple[str, Record]]:
        """Yield each record so far, with a name for the process that wrote it."""
        with (self.directory / "records").open("rb") as lines:
            for line in lines:
                with suppress(msgspec.DecodeError, UnicodeError):
                    yield _decode(line.rstrip(b"\0\n"))

    def notes(self) -> list[list[str]]:
        """Return the addresses that each unrecorded client has noted. A note that is cut short has none."""
        texts = (path.read_text() for path in self.directory.glob(f"{recording.UNRECORDED}*"))
        return [text.split(",") if text else [] for text in texts]


def _delete(directory: Path, owner: int) -> None:
    if os.getpid() == owner:  # a forked child inherits the finalizer
        shutil.rmtree(directory, ignore_errors=True)
