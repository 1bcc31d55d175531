"""Decides which of a program's calls get which fault. `kvnode.testing.history.injector` carries the faults out.

The client hides most faults of nodes, so a program's `except` branches hardly run. These faults disturb the call
itself, as FoundationDB's client option "buggify" does. Each line of the program goes through three stages:

1. Its first call is only delayed, so that a line that prepares or checks the data once gets no error.
2. It gets each other fault once, with an undisturbed call between two errors.
3. It gets random faults at a falling rate. Any loop of retries therefore ends, however many calls one attempt has.

The program's processes share this state, or a short process would never get beyond the first stage. They find it in a
private directory, which they join like a recording:

    call-faults   the seed, and the addresses of the cluster
    lines         a byte that is 1 while the faults last, the number of lines, and a hash table with their states
    injections    one line for each fault that a call has met

The table has no lock. In a race between two processes, a line at worst gets a fault twice.
"""

from __future__ import annotations

import mmap
import os
import random
import shutil
import struct
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from kvclient.internal import recording, runtime
from kvnode.local.fault_log import FaultLog
from kvnode.local.injections import KINDS, Injection, Kind, last_faults

LINES_MAX: Final = 4096
"""The size of the table. Further lines share their state with others."""
INJECTIONS_BYTES_MAX: Final = 16 << 20
"""The size of the list of injections, about 100,000 of them, at which no further call gets a fault."""
ERRORS_IN_A_ROW_MAX: Final = 2
FIRST_SHARE: Final = 0.25
HALVING_CALLS: Final = 40
"""The number of a line's calls after which its share of random faults is half of `FIRST_SHARE`."""
_SETTINGS: Final = "call-faults"
_INJECTOR: Final = "kvnode.testing.history.injector"
_PROBES_MAX: Final = 16
_COUNT: Final = slice(1, 5)
_ROW: Final = struct.Struct("IIQBB")
_BITS: Final = {kind: 1 << number for number, kind in enumerate(KINDS)}
_decode: Final = msgspec.json.Decoder(Injection).decode

_opened: Final[dict[Path, CallFaults]] = {}


class _Line(NamedTuple):
    """A row of the table."""

    hashed: int
    number: int
    """Its place in the order of first calls. Unlike its name, this stays the same if the user adds a `print`."""
    calls: int = 0
    given: int = 0
    """A bit for each kind of fault that it has had."""
    errors_in_a_row: int = 0


class CallFaults:
    """The faults of one `chaos` block, as any process sees them."""

    def __init__(self, directory: Path) -> None:
        """Open an existing directory. Raises OSError."""
        self._directory = directory
        self._seed, self.addresses = msgspec.json.decode(
            (directory / _SETTINGS).read_bytes(), type=tuple[str, set[str]]
        )
        with (directory / "lines").open("r+b") as file:
            self._table = mmap.mmap(file.fileno(), 0)
        self.rng = random.Random(f"{self._seed} {(directory / 'injections').stat().st_size}")
        """For the details of a fault. A later run of the program gets other numbers."""
        self.clock_s: Callable[[], float] = runtime.monotonic_s
        self.on_injection: Callable[[Injection], None] = lambda _: None
        self.loop: object = None
        """The event loop of a simulated cluster. All simulations have the same addresses."""
        self._injections: list[Injection] = []
        self._read_bytes = 0

    @property
    def is_active(self) -> bool:
        """Whether calls still get faults."""
        return bool(self._table[0])

    def end(self) -> None:
        """Give no further call a fault, in any process."""
        self._table[0] = 0

    def draw(self, line: str, possible: Collection[Kind]) -> Kind | None:
        """Count a call of `line`, and return its fault, which is one of `possible`."""
        offset, (hashed, number, calls, given, errors) = self._find(line)
        rng = random.Random(f"{self._seed} {number} {calls}")
        untried = [kind for kind in possible if not given & _BITS[kind]]
        kind: Kind | None = None
        if not calls:
            kind = "delay" if "delay" in possible else None
        elif untried:
            kind = None if errors else rng.choice(untried)
        elif errors < ERRORS_IN_A_ROW_MAX and rng.random() < FIRST_SHARE / (1 + calls / HALVING_CALLS):
            kind = rng.choice(list(possible))
        errors = 0 if kind in (None, "delay") else errors + 1
        self._save(offset, _Line(hashed, number, calls + 1, given | (_BITS[kind] if kind else 0), errors))
        return kind

    def put_back(self, line: str, kind: Kind) -> None:
        """Keep a fault for the line's next call, because this call has failed by itself."""
        offset, row = self._find(line)
        self._save(offset, row._replace(given=row.given & ~_BITS[kind], errors_in_a_row=0))

    def _find(self, line: str) -> tuple[int, _Line]:
        """Return the offset of a line's row, and the row."""
        hashed = crc32(line.encode(errors="replace")) or 1
        probes = 0
        while True:
            offset = _COUNT.stop + (hashed + probes) % LINES_MAX * _ROW.size
            row = _Line(*_ROW.unpack_from(self._table, offset))
            if not row.hashed:
                number = int.from_bytes(self._table[_COUNT]) + 1
                self._table[_COUNT] = number.to_bytes(4)
                return offset, _Line(hashed, number)
            if row.hashed == hashed or probes == _PROBES_MAX:
                return offset, row
            probes += 1

    def _save(self, offset: int, row: _Line) -> None:
        self._table[offset : offset + _ROW.size] = _ROW.pack(*row)  # `pack_into` would clear the row first

    def note(self, kind: Kind, method: str, site: str, error: str = "") -> None:
        """Record that a call meets a fault now."""
        injection = Injection(round(self.clock_s() * 1e9), kind, method, site, error)
        with suppress(OSError), (self._directory / "injections").open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(injection) + b"\n")
            if file.tell() >= INJECTIONS_BYTES_MAX:
                self.end()
        self.on_injection(injection)

    def injections(self) -> list[Injection]:
        """Return the faults that the calls of all processes have met so far."""
        with suppress(FileNotFoundError), (self._directory / "injections").open("rb") as file:
            file.seek(self._read_bytes)
            *lines, unfinished = file.read().split(b"\n")
            self._read_bytes = file.tell() - len(unfinished)
            for line in lines:
                with suppress(msgspec.DecodeError):  # a full disk has cut it short
                    self._injections.append(_decode(line))
        return self._injections


def opened(directory: Path) -> CallFaults:
    """Return the faults that all clients of this process share. Raises OSError."""
    return _opened.get(directory) or _opened.setdefault(directory, CallFaults(directory))


@contextmanager
def injecting(log: FaultLog, seed: int, loop: object = None) -> Iterator[CallFaults]:
    """Disturb the calls to the cluster of `log`, in this process and in those that the block starts."""
    directory = Path(tempfile.mkdtemp(prefix="kvnode-faults-")).absolute()
    process = os.getpid()
    (directory / _SETTINGS).write_bytes(msgspec.json.encode((str(seed), log.addresses)))
    (directory / "lines").write_bytes(b"\1".ljust(_COUNT.stop + LINES_MAX * _ROW.size, b"\0"))
    (directory / "injections").touch()
    faults = opened(directory)
    faults.clock_s = log.clock_s
    faults.loop = loop
    log.injections.append(faults.injections)
    try:
        recording.begin(directory, _INJECTOR)
        recording.join_connected(directory)
        yield faults
    except BaseException as error:
        if text := last_faults(faults.injections()):
            error.add_note(text)
        raise
    finally:
        if os.getpid() == process:  # a forked child leaves the block too
            faults.end()
            recording.end(directory)
            log.injections[log.injections.index(faults.injections)] = faults.injections().copy
            del _opened[directory]
            shutil.rmtree(directory, ignore_errors=True)
