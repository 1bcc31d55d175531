"""Faults on purpose, for tests with real processes: a clock that jumps, a disk that is slow, full, or fails to sync.

Decides: how a test says what is wrong with a node, and how it goes wrong.  Leaves to others: when to hurt whom
(`scripts/chaos.py`), and everything that follows from it.

`process` imports this only if the environment says where the faults are (KVNODE_FAULTS, a directory); then node n1
follows its file there, `n1.json`, looked at every POLL_S.  What the file does not name is as it should be, and so is
everything without a file.  Replace the file as a whole, never write into it.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args

from rocksdict import Rdict

from kvclient.errors import ConfigError
from kvnode.runtime import RealClock
from kvnode.storage.group_commit import Group
from kvnode.storage.rocksdb import RocksEngine

POLL_S = 0.02
SYNC_DELAY_S_MAX = 60.0
SyncFailure = Literal["", "lost", "kept"]


@dataclass(frozen=True, slots=True)
class Faults:
    """What is wrong with one node."""

    clock_offset_ms: int = 0
    """Added to its wall clock."""
    sync_delay_s: float = 0.0
    """Added to every sync."""
    sync_failure: SyncFailure = ""
    """The next sync fails; what it should have synced is "lost", or is "kept" though nobody can know it."""
    is_full: bool = False
    """The disk has less free than the reserve."""


HEALTHY = Faults()
_EXPECTED: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "clock_offset_ms": ("an integer of milliseconds", lambda value: type(value) is int),
    "sync_delay_s": (
        f"a number of seconds from 0 to {SYNC_DELAY_S_MAX:g}",
        lambda value: type(value) in (int, float) and 0 <= value <= SYNC_DELAY_S_MAX,
    ),
    "sync_failure": (
        " or ".join(f'"{failure}"' for failure in get_args(SyncFailure)),
        lambda value: value in get_args(SyncFailure),
    ),
    "is_full": ("true or false", lambda value: type(value) is bool),
}
"""What each fault may be, in words, and whether a value is that."""


def load(path: Path) -> Faults:
    """Return what the file says; nothing is wrong without one.  Raises ConfigError with one sentence."""
    try:
        stats = json.loads(path.read_text("utf-8"))
    except FileNotFoundError:
        return HEALTHY
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not JSON: {error}") from error
    if not isinstance(stats, dict):
        raise ConfigError(f"{path} holds {_shown(stats)}; an object with what is wrong with a node is expected")
    for name, value in stats.items():
        if name not in _EXPECTED:
            raise ConfigError(f'{path}: there is no fault "{name}"; there are {", ".join(_EXPECTED)}')
        expected, is_possible = _EXPECTED[name]
        if not is_possible(value):
            raise ConfigError(f"{path}: {name} = {_shown(value)}; {expected} is expected")
    return Faults(**stats)


def _shown(value: object) -> str:
    return f"{json.dumps(value):.60}"


class FaultyEngine(RocksEngine):
    """The engine, over a disk that does what `faults` says."""

    faults = HEALTHY

    def __init__(self, database: Rdict, *arguments: Any) -> None:
        super().__init__(FaultyDatabase(database, self), *arguments)  # type: ignore[arg-type]

    def _write(self, group: Group) -> None:
        if group.sync and self.faults.sync_failure == "lost":
            group.rows.clear()
        super()._write(group)

    def _has_space(self) -> bool:
        return not self.faults.is_full and super()._has_space()


class FaultyDatabase:
    """An open database whose syncs are slow or fail."""

    def __init__(self, database: Rdict, engine: FaultyEngine) -> None:
        self._database = database
        self._engine = engine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    def flush_wal(self, sync: bool) -> None:
        """Sync what was written, if nothing is wrong."""
        faults = self._engine.faults
        if faults.sync_failure:
            raise OSError(5, "Input/output error (made on purpose)")
        self._database.flush_wal(sync)
        if faults.sync_delay_s:
            time.sleep(faults.sync_delay_s)


class Follower:
    """Keeps one node's clock and engine as wrong as its file says."""

    def __init__(self, path: Path, clock: RealClock, loop: asyncio.AbstractEventLoop) -> None:
        self._path = path
        self._clock = clock
        self._loop = loop
        self._clock_offset_ms = clock.offset_ms
        self.engine: FaultyEngine | None = None
        self.follow()

    def open_engine(self, *where: Any, create: bool) -> FaultyEngine:
        """Open an engine that this follower steers; see `RocksEngine.open`."""
        self.engine = FaultyEngine.open(*where, create=create)
        self.engine.faults = load(self._path)
        return self.engine

    def follow(self) -> None:
        """Look into the file now, and again and again from now on."""
        faults = load(self._path)
        self._clock.offset_ms = self._clock_offset_ms + faults.clock_offset_ms
        if self.engine is not None:
            self.engine.faults = faults
        self._loop.call_later(POLL_S, self.follow)
