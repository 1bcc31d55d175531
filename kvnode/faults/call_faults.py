"""Decides which of a program's calls get which fault. `kvnode.testing.injection.injector` carries the faults out.

The client hides most faults of nodes, so a program's `except` branches hardly run. These faults disturb the call
itself, as FoundationDB's client option "buggify" does. Each of the program's `sites` goes through three stages:

1. The first call of its line is only delayed, so that a line that prepares or checks the data once gets no error.
2. It gets each other fault once. The lost reply comes first, because a short run may have room for only one.
3. It gets random faults at a falling rate. Any loop of retries therefore ends, however many calls one attempt has.

A caller's second attempt gets only the random faults, and its third gets none. `retries` recognizes them within a
process. For the retries of other processes, a site never gets three errors in a row.

The program's processes share this state, or a short process would never get beyond the first stage. They find it in a
private directory, which they join like a recording:

    call-faults   the seed, and the addresses of the cluster
    lines         a byte that is 1 while the faults last, the number of rows, and a hash table with the sites' states
    sites         one line for each site that has made a call
    injections    one line for each fault that a call has met

The table has no lock. In a race between two processes, a site at worst gets a fault twice.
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
from typing import Final, Literal, NamedTuple
from zlib import crc32

import msgspec

from kvclient.internal import recording, runtime
from kvnode.faults import sites
from kvnode.faults.fault_log import FaultLog
from kvnode.faults.injections import KINDS, Injection, Kind, Untested, last_faults
from kvnode.faults.retries import QUIET_CALLS, Attempt, Retries
from kvnode.faults.sites import Site, SiteCall
from kvnode.util import forkserver

ROWS_MAX: Final = 16_384
"""The size of the table. Further sites share their state with others."""
INJECTIONS_BYTES_MAX: Final = 16 << 20
"""The size of the list of injections, about 100,000 of them, at which no further call gets a fault."""
FAMILIES_MAX: Final = 8
"""If the keys of one method begin with more different words, the further ones are probably names."""
ERRORS_IN_A_ROW_MAX: Final = 2
FIRST_SHARE: Final = 0.25
HALVING_CALLS: Final = 40
"""The number of a site's calls after which its share of random faults is half of `FIRST_SHARE`."""
PROMPT_CALLS: Final = 3
"""A site that is called alone gets its second error after these calls: a delay, an error and its retry."""
WAITING_CALLS_MAX: Final = 16
"""A site that lacks a fault after this many calls may never get it, such as a `pop` that finds no key."""
_SETTINGS: Final = "call-faults"
_INJECTOR: Final = "kvnode.testing.injection.injector"
_PROBES_MAX: Final = 16
_COUNT: Final = slice(1, 5)
_ROW: Final = struct.Struct("IIQIBB?")
_TABLE_BYTES: Final = _COUNT.stop + ROWS_MAX * _ROW.size
_BITS: Final = {kind: 1 << number for number, kind in enumerate(KINDS)}
_ERRORS: Final[tuple[Kind, ...]] = ("lost reply", "lost request", "refusal")
"""The report names the first of these that a site has not met, so the most revealing one comes first."""
_decode: Final = msgspec.json.Decoder(Injection).decode

_opened: Final[dict[Path, CallFaults]] = {}


class _Row(NamedTuple):
    """A row of the table."""

    hashed: int
    number: int
    """Its place in the order of first calls. Unlike its name, this stays the same if the user adds a `print`."""
    calls: int = 0
    errors: int = 0
    given: int = 0
    """A bit for each kind of fault that it has had."""
    errors_in_a_row: int = 0
    was_put_back: bool = False

    def untried(self, possible: Collection[Kind]) -> list[Kind]:
        """Return those of the faults that it has not had."""
        return [kind for kind in possible if not self.given & _BITS[kind]]

    def after(self, kind: Kind | None) -> _Row:
        """Return the row after a call with this fault."""
        given = self.given | (_BITS[kind] if kind else 0)
        errors = self.errors + (kind in _ERRORS)
        errors_in_a_row = 0 if kind in (None, "delay") else self.errors_in_a_row + 1
        return _Row(self.hashed, self.number, self.calls + 1, errors, given, errors_in_a_row)


class _Waiting:
    """The sites of this process that still lack a fault. The quiet after a failed retry would postpone it."""

    def __init__(self) -> None:
        self._calls = 0
        self._last_calls: dict[Site, int] = {}

    def note(self, site: Site, *, is_waiting: bool) -> None:
        """Count a call."""
        self._calls += 1
        if is_waiting:
            self._last_calls[site] = self._calls
        else:
            self._last_calls.pop(site, None)

    def is_any_recent(self) -> bool:
        """Return whether such a site has been called recently. A line that has prepared the data never comes back."""
        return any(self._calls - last < QUIET_CALLS for last in self._last_calls.copy().values())


class CallFaults:
    """The faults of one `chaos` block, as any process sees them."""

    def __init__(self, directory: Path) -> None:
        """Open an existing directory. Raises OSError, or ValueError if its table has another layout."""
        self.directory = directory
        self._seed, self.addresses = msgspec.json.decode(
            (directory / _SETTINGS).read_bytes(), type=tuple[str, set[str]]
        )
        with (directory / "lines").open("r+b") as file:
            self._table = mmap.mmap(file.fileno(), 0)
        if len(self._table) != _TABLE_BYTES:
            raise ValueError("another release of kvnode injects the faults")
        self.rng = random.Random(f"{self._seed} {(directory / 'injections').stat().st_size}")
        """For the details of a fault. A later run of the program gets other numbers."""
        self.clock_s: Callable[[], float] = runtime.monotonic_s
        self.on_injection: Callable[[Injection], None] = lambda _: None
        self.loop: object = None
        """The event loop of a simulated cluster. All simulations have the same addresses."""
        self._injections: list[Injection] = []
        self._read_bytes = 0
        self._retries = Retries()
        self._waiting = _Waiting()

    @property
    def is_active(self) -> bool:
        """Whether calls still get faults."""
        return bool(self._table[0])

    def end(self) -> None:
        """Give no further call a fault, in any process."""
        self._table[0] = 0

    def family(self, line: str, key: str) -> str:
        """Return the family of a key of the gateway's or the command line's method `line`."""
        family = sites.family(key)
        if family != sites.ANY and not self._row((line, family)).calls:
            # Whole keys count apart from prefixes, so that "ada" and "bob" leave room for "order*".
            families = (line, family.endswith(sites.ANY))
            if self._row(families).calls >= FAMILIES_MAX:
                return sites.ANY
            self._count(families)
            self._count((line, family))
        return family

    def draw(self, call: SiteCall, possible: Collection[Kind]) -> Kind | None:
        """Count a call, and return its fault, which is one of `possible`."""
        row = self._row(call.site)
        if not row.calls:
            with suppress(OSError), (self.directory / "sites").open("ab", buffering=0) as file:
                file.write(msgspec.json.encode((call.site, list(possible))) + b"\n")
            row = self._row(_whole_line(call.site))  # or a helper that many lines call once would get no error
        attempt = self._retries.follow(call)
        kind = self._choose(call.site, row, possible, attempt)
        self._count(_whole_line(call.site), kind)
        row = self._count(call.site, kind)
        if row.errors_in_a_row:
            self._retries.expect(call, attempt)
        self._waiting.note(call.site, is_waiting=bool(row.untried(possible)) and row.calls < WAITING_CALLS_MAX)
        return kind

    def _choose(self, site: Site, row: _Row, possible: Collection[Kind], attempt: Attempt) -> Kind | None:
        if not row.calls:
            return "delay" if "delay" in possible else None
        if attempt is Attempt.LAST or row.errors_in_a_row >= ERRORS_IN_A_ROW_MAX:
            return None
        rng = random.Random(f"{self._seed} {row.number} {row.calls}")
        if untried := row.untried(possible):
            # Another process may repeat the failed call. An `except` branch runs too rarely to leave room for that.
            may_be_repetition = row.errors_in_a_row > 0 and not self._retries.is_except_branch(site)
            return None if attempt is Attempt.SECOND or may_be_repetition else _next_untried(row, untried, rng)
        if attempt is Attempt.SECOND and self._waiting.is_any_recent():
            return None
        share = FIRST_SHARE / (1 + row.calls / HALVING_CALLS)
        return rng.choice(list(possible)) if rng.random() < share else None

    def put_back(self, call: SiteCall, kind: Kind) -> None:
        """Keep a fault for the site's next call, because this call has failed by itself."""
        self._retries.cancel(call)
        for name in (call.site, _whole_line(call.site)):
            offset, row = self._find(name)
            given = row.given & ~_BITS[kind]
            errors = max(0, row.errors - (kind in _ERRORS))
            self._save(offset, row._replace(given=given, errors=errors, errors_in_a_row=0, was_put_back=True))

    def untested(self) -> Untested:
        """Return the sites that have not got each of their errors, with those that write first."""
        possible: dict[Site, list[Kind]] = {}
        for line in (self.directory / "sites").read_bytes().splitlines():
            with suppress(msgspec.DecodeError):  # a full disk has cut it short
                site, kinds = msgspec.json.decode(line, type=tuple[Site, list[Kind]])
                possible[site] = kinds
        untested: dict[Site, Kind | Literal["error"]] = {}
        for site in sorted(possible, key=lambda site: "lost reply" not in possible[site]):
            row = self._row(site)
            if not row.errors:
                untested[site] = "error"
            elif untried := row.untried([kind for kind in _ERRORS if kind in possible[site]]):
                untested[site] = untried[0]
        return untested

    def _row(self, name: object) -> _Row:
        return self._find(name)[1]

    def _count(self, name: object, kind: Kind | None = None) -> _Row:
        """Count a call in the row for `name`, and return that row."""
        offset, row = self._find(name)
        if not row.calls:
            row = row._replace(number=int.from_bytes(self._table[_COUNT]) + 1)
            self._table[_COUNT] = row.number.to_bytes(4)
        row = row.after(kind)
        self._save(offset, row)
        return row

    def _find(self, name: object) -> tuple[int, _Row]:
        """Return the offset of the row for `name`, and the row."""
        hashed = crc32(repr(name).encode()) or 1
        probes = 0
        while True:
            offset = _COUNT.stop + (hashed + probes) % ROWS_MAX * _ROW.size
            row = _Row(*_ROW.unpack_from(self._table, offset))
            if not row.hashed:
                return offset, _Row(hashed, number=0)
            if row.hashed == hashed or probes == _PROBES_MAX:
                return offset, row
            probes += 1

    def _save(self, offset: int, row: _Row) -> None:
        self._table[offset : offset + _ROW.size] = _ROW.pack(*row)  # `pack_into` would clear the row first

    def note(self, kind: Kind, method: str, site: str, error: str = "") -> None:
        """Record that a call meets a fault now."""
        injection = Injection(round(self.clock_s() * 1e9), kind, method, site, error)
        with suppress(OSError), (self.directory / "injections").open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(injection) + b"\n")
            if file.tell() >= INJECTIONS_BYTES_MAX:
                self.end()
        self.on_injection(injection)

    def injections(self) -> list[Injection]:
        """Return the faults that the calls of all processes have met so far."""
        with suppress(FileNotFoundError), (self.directory / "injections").open("rb") as file:
            file.seek(self._read_bytes)
            *lines, unfinished = file.read().split(b"\n")
            self._read_bytes = file.tell() - len(unfinished)
            for line in lines:
                with suppress(msgspec.DecodeError):  # a full disk has cut it short
                    self._injections.append(_decode(line))
        return self._injections


def _next_untried(row: _Row, untried: list[Kind], rng: random.Random) -> Kind:
    """Return the next fault of a site's second stage."""
    if row.was_put_back:  # a site that never writes anything has no reply to lose, and must still get the other faults
        return rng.choice(untried)
    if "lost reply" in untried:
        return "lost reply"
    kind = rng.choice(untried)
    # A rare or waiting site may get no further turn, and a lost request finds most bugs that a refusal finds.
    prefers_lost_request = row.calls != PROMPT_CALLS and "lost request" in untried
    return "lost request" if kind == "refusal" and prefers_lost_request else kind


def _whole_line(site: Site) -> str:
    """Return the name of the row that counts a line's calls from all of its callers."""
    return f"{site.line} {site.method}"


def opened(directory: Path) -> CallFaults:
    """Return the faults that all clients of this process share. Raises OSError or ValueError."""
    return _opened.get(directory) or _opened.setdefault(directory, CallFaults(directory))


@contextmanager
def injecting(log: FaultLog, seed: int, loop: object = None, *, injector: str = _INJECTOR) -> Iterator[CallFaults]:
    """Disturb the calls to the cluster of `log`, in this process and in those that the block starts."""
    directory = Path(tempfile.mkdtemp(prefix="kvnode-faults-")).absolute()
    process = os.getpid()
    (directory / _SETTINGS).write_bytes(msgspec.json.encode((str(seed), log.addresses)))
    (directory / "lines").write_bytes(b"\1".ljust(_TABLE_BYTES, b"\0"))
    (directory / "injections").touch()
    (directory / "sites").touch()
    faults = opened(directory)
    faults.clock_s = log.clock_s
    faults.loop = loop
    log.injections.append(faults.injections)
    try:
        forkserver.pass_on(recording.VARIABLE)
        recording.begin(directory, injector)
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
