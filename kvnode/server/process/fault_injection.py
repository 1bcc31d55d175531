"""Fault injection for tests with real processes: clock jumps, and a disk that is slow, full or fails to sync.

`process` imports this module only if KVNODE_FAULTS names a directory. Node n1 then polls the file `n1.json` in that
directory every POLL_S seconds and applies the faults listed there. A missing file or field means no fault. Replace the
file atomically; do not modify it in place. `scripts/chaos.py` schedules the faults.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, cast, get_args

from kvclient.errors import ConfigError
from kvclient.net.addressing.files import read_json
from kvnode.server.runtime import RealClock
from kvnode.server.storage.database import Database
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.log.records import Rows
from kvnode.server.storage.log.writer import LogWriter

POLL_S = 0.02
SYNC_DELAY_S_MAX = 60.0
SyncFailure = Literal["", "lost", "kept"]


@dataclass(frozen=True, slots=True)
class Faults:
    """The faults that are injected into one node."""

    clock_offset_ms: int = 0
    """Offset added to the node's wall clock."""
    sync_delay_s: float = 0.0
    """Delay added to every disk sync.

    Lowering it also shortens a delay in progress. A test can therefore hang the disk with a long delay, and release it
    later.
    """
    sync_failure: SyncFailure = ""
    """Makes syncs of the write-ahead log fail with an I/O error, unless it is "".

    With "lost", the rows being synced are discarded. With "kept", they are written although the sync reports failure.
    """
    is_full: bool = False
    """Whether the disk appears full: its free space is below the minimum that a node needs to accept writes."""
    is_flush_stalled: bool = False
    """Whether the database's flushes do not finish, so that checkpoints of the write-ahead log fall behind."""


HEALTHY = Faults()
_EXPECTED: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "clock_offset_ms": ("an integer number of milliseconds", lambda value: type(value) is int),
    "sync_delay_s": (
        f"a number of seconds from 0 to {SYNC_DELAY_S_MAX:g}",
        lambda value: type(value) in (int, float) and 0 <= value <= SYNC_DELAY_S_MAX,
    ),
    "sync_failure": (
        " or ".join(f'"{failure}"' for failure in get_args(SyncFailure)),
        lambda value: value in get_args(SyncFailure),
    ),
    "is_full": ("true or false", lambda value: type(value) is bool),
    "is_flush_stalled": ("true or false", lambda value: type(value) is bool),
}
"""For each fault, a description of its valid values and a predicate that checks a value."""


def load(path: Path) -> Faults:
    """Read the faults from a JSON file; a missing file means no faults. Raises ConfigError if the file is invalid."""
    try:
        fields = read_json(path)
    except FileNotFoundError:
        return HEALTHY
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not JSON: {error}") from error
    if not isinstance(fields, dict):
        raise ConfigError(f"{path} contains {_format(fields)}; expected a JSON object of faults")
    for name, value in fields.items():
        if name not in _EXPECTED:
            raise ConfigError(f'{path}: unknown fault "{name}"; valid faults: {", ".join(_EXPECTED)}')
        expected, is_valid = _EXPECTED[name]
        if not is_valid(value):
            raise ConfigError(f"{path}: {name} = {_format(value)}; expected {expected}")
    return Faults(**fields)


def _format(value: object) -> str:
    return f"{json.dumps(value):.60}"


class FaultyEngine(DiskEngine):
    """An engine that applies the disk faults in its `faults` attribute."""

    faults = HEALTHY

    def __init__(self, log: LogWriter, database: Database, *arguments: Any) -> None:
        super().__init__(log, cast(Database, FaultyDatabase(database, self)), *arguments)
        faulty = FaultyLog(log, self)
        self._rows.append_to_log = faulty.append
        self._rows.sync_log = faulty.sync
        self._rows.probe_disk = faulty.probe

    def apply(self, faults: Faults) -> None:
        """Replace the injected faults."""
        self.faults = faults
        self.space.appears_full = faults.is_full
        if faults.is_full:
            self.space.check()  # otherwise an idle node would accept one more write


class FaultyLog:
    """A wrapper of the write-ahead log that delays or fails its syncs."""

    def __init__(self, log: LogWriter, engine: FaultyEngine) -> None:
        self._log = log
        self._engine = engine

    def append(self, rows: Rows, sync: bool) -> None:
        """Append a record, applying any injected failure or delay."""
        faults = self._engine.faults if sync else HEALTHY
        if faults.sync_failure != "lost":
            self._log.append(rows, sync)
        self._apply(faults)

    def sync(self) -> None:
        """Sync the log before a clean shutdown, applying any injected failure or delay."""
        self._log.sync()
        self._apply(self._engine.faults)

    def probe(self) -> None:
        """Test the disk, applying any injected failure or delay."""
        self._log.probe()
        self._apply(self._engine.faults)

    def _apply(self, faults: Faults) -> None:
        if faults.sync_failure:
            raise OSError(5, "Input/output error (injected fault)")
        began_s = time.monotonic()
        while (left_s := began_s + min(faults.sync_delay_s, self._engine.faults.sync_delay_s) - time.monotonic()) > 0:
            time.sleep(min(left_s, POLL_S))


class FaultyDatabase:
    """A wrapper of the database that stalls its flushes."""

    def __init__(self, database: Database, engine: FaultyEngine) -> None:
        self._database = database
        self._engine = engine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    def flush(self) -> None:
        """Block while the injected fault stalls flushes, and then flush the database."""
        while self._engine.faults.is_flush_stalled:
            time.sleep(POLL_S)
        self._database.flush()


class FaultInjector:
    """Polls a node's fault file and applies its faults to the node's clock and storage engine."""

    def __init__(self, path: Path, clock: RealClock, loop: asyncio.AbstractEventLoop) -> None:
        self._path = path
        self._clock = clock
        self._loop = loop
        self._clock_offset_ms = clock.offset_ms
        self.engine: FaultyEngine | None = None
        self.poll()

    def open_engine(self, *where: Any, **options: Any) -> FaultyEngine:
        """Open a storage engine that this injector controls. Takes the arguments of `DiskEngine.open`."""
        self.engine = FaultyEngine.open(*where, **options)
        self.engine.apply(load(self._path))
        return self.engine

    def poll(self) -> None:
        """Read the fault file, apply it, and schedule the next poll."""
        faults = load(self._path)
        self._clock.offset_ms = self._clock_offset_ms + faults.clock_offset_ms
        if self.engine is not None:
            self.engine.apply(faults)
        self._loop.call_later(POLL_S, self.poll)
