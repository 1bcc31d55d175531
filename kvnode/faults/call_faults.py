"""Decides which of a program's calls get which fault. `kvnode.testing.injection.injector` carries the faults out.

The client hides most faults of nodes, so a program's `except` branches hardly run. These faults disturb the call
itself, as FoundationDB's client option "buggify" does. Each call site (see `sites`) goes through three stages:

1. The first call of its line is only delayed, so that a line that prepares or checks the data once gets no error.
2. It gets each other fault once. The lost reply comes first, because a short run may have room for only one.
3. It gets random faults at a falling rate. Any loop of retries therefore ends, however many calls one attempt has.

A caller's second attempt gets only the random faults, and its third gets none. `retries` recognizes them within a
process. For the retries of other processes, a site never gets three errors in a row.

The program's processes share this state, or a short process would never get beyond the first stage. They find it in a
private directory, which they join like a recording:

    call-faults   the seed, and the addresses of the cluster
    lines         the `site_table`: whether the faults still last, and which faults each site has had
    sites         one line for each site that has made a call
    injections    one line for each fault that a call has met
"""

from __future__ import annotations

import os
import random
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from kvclient.internal import recording, runtime
from kvnode.faults import sites
from kvnode.faults.fault_log import FaultLog
from kvnode.faults.injections import Injection, Kind, Untested, last_faults
from kvnode.faults.retries import QUIET_CALLS, Attempt, Retries
from kvnode.faults.site_table import ERRORS, Row, SiteTable
from kvnode.faults.sites import Site, SiteCall
from kvnode.util import forkserver

INJECTIONS_BYTES_MAX: Final = 16 << 20
"""The size of the list of injections, about 100,000 of them, at which no further call gets a fault."""
FAMILIES_MAX: Final = 8
"""If the keys of one method begin with more different words, the further ones are probably names."""
ERRORS_IN_A_ROW_MAX: Final = 2
FIRST_SHARE: Final = 0.25
"""The share of a site's calls that get a random fault at first."""
HALVING_CALLS: Final = 40
"""The number of a site's calls after which its share of random faults is half of `FIRST_SHARE`."""
PROMPT_CALLS: Final = 3
"""A site that is called alone gets its second error after these calls: a delay, an error and its retry."""
WAITING_CALLS_MAX: Final = 16
"""A site that lacks a fault after this many calls may never get it, such as a `pop` that finds no key."""
_SETTINGS: Final = "call-faults"
_INJECTOR: Final = "kvnode.testing.injection.injector"
_decode: Final = msgspec.json.Decoder(Injection).decode

_opened: Final[dict[Path, CallFaults]] = {}


class _WaitingSites:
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
        self._table = SiteTable(directory / "lines")
        self.rng = random.Random(f"{self._seed} {(directory / 'injections').stat().st_size}")
        """For the details of a fault. A later run of the program gets other numbers."""
        self.clock_s: Callable[[], float] = runtime.monotonic_s
        self.on_injection: Callable[[Injection], None] = lambda _: None
        self.loop: object = None
        """The event loop of a simulated cluster. All simulations have the same addresses."""
        self._injections: list[Injection] = []
        self._read_bytes = 0
        self._retries = Retries()
        self._waiting = _WaitingSites()

    @property
    def is_active(self) -> bool:
        """Whether calls still get faults."""
        return self._table.is_active

    def end(self) -> None:
        """Give no further call a fault, in any process."""
        self._table.deactivate()

    def family(self, line: str, key: str) -> str:
        """Return the family of a key, or `ANY` if `line`, a method of the gateway or a command, has too many."""
        family = sites.family(key)
        if family != sites.ANY and not self._table.row((line, family)).calls:
            # Whole keys count apart from prefixes, so that "ada" and "bob" leave room for "order*".
            family_counter = (line, family.endswith(sites.ANY))
            if self._table.row(family_counter).calls >= FAMILIES_MAX:
                return sites.ANY
            self._table.count(family_counter)
            self._table.count((line, family))
        return family

    def draw(self, call: SiteCall, possible: Collection[Kind]) -> Kind | None:
        """Count a call, and return its fault, which is one of `possible`."""
        row = self._table.row(call.site)
        if not row.calls:
            self._add_site(call.site, possible)
            # A new site continues from its line's row. Otherwise a helper that many lines call once would get no error.
            row = self._table.row(_whole_line(call.site))
        attempt = self._retries.follow(call)
        kind = self._choose(call.site, row, possible, attempt)
        self._table.count(_whole_line(call.site), kind)
        row = self._table.count(call.site, kind)
        if row.errors_in_a_row:
            self._retries.expect(call, attempt)
        self._waiting.note(call.site, is_waiting=bool(row.untried(possible)) and row.calls < WAITING_CALLS_MAX)
        return kind

    def _add_site(self, site: Site, possible: Collection[Kind]) -> None:
        with suppress(OSError), (self.directory / "sites").open("ab", buffering=0) as file:
            file.write(msgspec.json.encode((site, list(possible))) + b"\n")

    def _choose(self, site: Site, row: Row, possible: Collection[Kind], attempt: Attempt) -> Kind | None:
        """Return the fault of a call, according to the stage of its site."""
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
        self._table.put_back(call.site, kind)
        self._table.put_back(_whole_line(call.site), kind)

    def untested(self) -> Untested:
        """Return the sites that have not got each of their errors, with those that write first."""
        possible: dict[Site, list[Kind]] = {}
        for line in (self.directory / "sites").read_bytes().splitlines():
            with suppress(msgspec.DecodeError):  # a full disk has cut it short
                site, kinds = msgspec.json.decode(line, type=tuple[Site, list[Kind]])
                possible[site] = kinds
        untested: dict[Site, Kind | Literal["error"]] = {}
        for site in sorted(possible, key=lambda site: "lost reply" not in possible[site]):
            row = self._table.row(site)
            if not row.errors:
                untested[site] = "error"
            elif untried := row.untried([kind for kind in ERRORS if kind in possible[site]]):
                untested[site] = untried[0]
        return untested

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


def _next_untried(row: Row, untried: list[Kind], rng: random.Random) -> Kind:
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
    SiteTable.create(directory / "lines")
    (directory / "injections").touch()
    (directory / "sites").touch()
    faults = opened(directory)
    faults.clock_s = log.clock_s
    faults.loop = loop
    log.injection_sources.append(faults.injections)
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
            sources = log.injection_sources
            sources[sources.index(faults.injections)] = faults.injections().copy  # the log outlives the directory
            del _opened[directory]
            shutil.rmtree(directory, ignore_errors=True)
