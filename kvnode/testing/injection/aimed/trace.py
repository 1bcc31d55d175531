"""The files through which a sweep tells its program's processes the fault, and they tell it what happened.

They are in the directory of the run's history:

    aim      the fault of this run, and the lines of the sweep's first run
    armed    exists until the faults end
    skip     exists until the site's first call, if the fault is for its second
    due      exists until a call takes the fault; of several processes, only one can delete it
    trace    one line for each event, in the order in which they happened

The gateway outlives the runs, so the link `CURRENT` in the sweep's own directory leads to the run in progress.
"""

from __future__ import annotations

import os
from _thread import RLock
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec import Struct

from kvnode.faults.injections import Kind
from kvnode.faults.sites import Site, shown

CURRENT: Final = "current"
ANONYMOUS: Final = 0
"""The `Call.process` of the gateway and the command line, whose callers cannot be told apart."""
BYTES_MAX: Final = 64 << 20
"""The size of a trace, about 100,000 calls, beyond which it omits further calls and answers."""
HOLD_S_MAX: Final = 4.0
"""The longest time for which a fault is held back. Many HTTP clients give up after five seconds."""

Meaning = Literal["gave up", "went on", "nothing"]
"""What an exception shows about the program's reaction to the fault. If it shows nothing, the later calls decide."""
Presence = Literal["absent", "permanent", "expiring"]
"""Whether a key exists, and whether it has a TTL."""


class SweepSite(NamedTuple):
    """A `Site` within one test, refined by the fields of `SiteCall`. Its calls share one run for each fault."""

    line: str
    method: str
    called_from: str = ""
    test: str = ""
    library_line: str = ""
    variant: str = ""

    @property
    def shown_library_line(self) -> str:
        """The library's line without the directory in which it is installed, such as "axes/cache.py:40"."""
        return shown(self.library_line.rpartition(f"-packages{os.sep}")[2])

    def __str__(self) -> str:
        text = str(Site(self.line, self.method, self.called_from))
        if self.library_line:
            text += f" through {self.shown_library_line}"
        if self.variant:
            text += f" {self.variant}"
        return f"{text} in {shown(self.test)}" if self.test else text


class Aim(NamedTuple):
    """The one fault of a run."""

    site: SweepSite
    kind: Kind
    is_second: bool = False
    """Whether the site's second call gets it, instead of the first."""
    quiet_s: float = 0
    """If not 0, the write, error or crash is held back until no client has made a call for this long."""
    reply_delay_s: float = 0
    """If not 0, the write that the fault would hold is applied at once, and its reply is this late instead."""
    hides_loss: bool = False
    """Whether the block of a lock that the fault takes away ends without LockLost."""


class Call(Struct, array_like=True, tag=True):
    """The beginning of a call."""

    at_s: float
    site: SweepSite
    name: str = ""
    """The store's name, a NUL, and the key. It is empty unless the call has one key."""
    process: int = ANONYMOUS
    """The id of the calling process."""
    callers: tuple[int, ...] = ()
    """As in `Origin`."""
    possible: tuple[Kind, ...] = ()
    is_cleanup: bool = False
    """Whether the caller is handling the injected error, tearing a test down, or unlocking."""
    is_delete: bool = False
    is_create: bool = False
    is_late: bool = False
    """Whether the faults have ended, as they do before a service gets SIGTERM."""

    @property
    def caller(self) -> tuple[int, ...]:
        """The process, and its thread or task."""
        return self.process, *self.callers[:1]

    @property
    def place(self) -> SweepSite:
        """The site without its variant, which a fault can change although a later call comes from the same code."""
        return self.site._replace(variant="")

    def is_held_by(self, kind: Kind) -> bool:
        """Return whether this fault holds the write until the other callers are quiet.

        A Python lease needs no such wait, because it is handed to a waiting caller at once.
        """
        return kind == "slow write" or (kind == "lost lock" and self.process == ANONYMOUS)


class Hit(Struct, array_like=True, tag=True):
    """The fault has happened."""

    call: Call


class Held(Struct, array_like=True, tag=True):
    """A write that was held back has ended."""

    held_s: float
    is_cancelled: bool = False
    """Whether its caller has stopped waiting for it."""


class Delivery(Struct, array_like=True, tag=True):
    """The caller gets its error now, or is killed."""

    at_s: float
    is_quiet: bool = False
    """Whether it was held back until all other calls had ceased."""


class Uncaught(Struct, array_like=True, tag=True):
    """An exception has ended the process, test or subtest that got the fault."""

    meaning: Meaning


class Answer(Struct, array_like=True, tag=True):
    """A client has read or written a key."""

    name: str
    client: str
    wrote: bytes = b""
    """The version that it has written, if any."""
    copies: int = 0
    """The number of replicas that certainly have that write, or else the state that the call has found."""
    item: tuple[bytes, int, int] | None = None
    """Its content and its times of expiry and creation, or None for a delete."""
    presence: Presence | None = None
    """The state in which it has left the key, or None if it has changed nothing."""


Event = Call | Hit | Held | Delivery | Uncaught | Answer
_decode: Final = msgspec.json.Decoder(Event).decode


class Trace:
    """One run, as any process sees it. Once its directory is deleted, it takes no event and gives no fault."""

    def __init__(self, directory: Path) -> None:
        """Open an existing run. Raises OSError."""
        self.directory = directory
        self.aim, self.known_lines = msgspec.json.decode(
            (directory / "aim").read_bytes(), type=tuple[Aim | None, set[str]]
        )
        self._events: list[Event] = []
        self._read_bytes = 0
        self._lock = RLock()

    @classmethod
    def create(cls, directory: Path, aim: Aim | None, known_lines: Collection[str] = ()) -> Trace:
        """Prepare a run with this fault, or with none."""
        (directory / "aim").write_bytes(msgspec.json.encode((aim, known_lines)))
        for name in ("armed", "due", "trace"):
            (directory / name).touch()
        if aim is not None and aim.is_second:
            (directory / "skip").touch()
        return cls(directory)

    @property
    def is_armed(self) -> bool:
        """Whether calls can still get a fault."""
        return (self.directory / "armed").exists()

    @property
    def is_due(self) -> bool:
        """Whether no call has taken the fault yet."""
        return (self.directory / "due").exists()

    def disarm(self) -> None:
        """Give no further call a fault."""
        self._take("armed")

    def draw(self, call: Call) -> Kind | None:
        """Add a call, and return the run's fault if this call gets it."""
        self.add(call)
        aim = self.aim
        if aim is None or call.is_late or call.site != aim.site or aim.kind not in call.possible:
            return None
        if self._take("skip"):
            return None
        return aim.kind if self._take("due") else None

    def put_back(self) -> None:
        """Leave the fault to the site's next call."""
        with suppress(OSError):
            (self.directory / "due").touch()

    def _take(self, name: str) -> bool:
        """Delete a file, and return whether this process was the one to do it."""
        try:
            (self.directory / name).unlink()
        except FileNotFoundError:
            return False
        return True

    def add(self, event: Event) -> None:
        """Append an event."""
        # The call itself reports a key that cannot be encoded.
        with suppress(OSError, UnicodeError), (self.directory / "trace").open("ab", buffering=0) as file:
            if file.tell() < BYTES_MAX or not isinstance(event, Call | Answer):
                file.write(msgspec.json.encode(event) + b"\n")

    def events(self, first: int = 0) -> list[Event]:
        """Return the events of all processes so far, from the index `first`."""
        with self._lock, suppress(FileNotFoundError), (self.directory / "trace").open("rb") as file:
            file.seek(self._read_bytes)
            *lines, unfinished = file.read().split(b"\n")
            self._read_bytes = file.tell() - len(unfinished)
            for line in lines:
                with suppress(msgspec.DecodeError):  # a kill or a full disk has cut it short
                    self._events.append(_decode(line))
        return self._events[first:]

    @property
    def is_full(self) -> bool:
        """Whether the last result of `events` may lack calls."""
        return self._read_bytes >= BYTES_MAX
