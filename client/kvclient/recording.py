"""The hook through which `kvnode.History` and `kvnode chaos` record the clients of any process.

A recorded client has an `Observer`. As tracing does, it wraps the public methods of that client's stores, so the gets
and puts of other clients do not even test for it. A call of several steps passes it the steps that read or write.

`KVNODE_RECORDING` lists the directories of the recordings in progress. It never names code: the recorder is always the
one in the package `kvnode`. A process without that package leaves a note, so that the history knows of its gap.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import Context
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakSet
from zlib import crc32

VARIABLE: Final = "KVNODE_RECORDING"
UNRECORDED: Final = "unrecorded-"
"""The beginning of the name of a note. The note lists the addresses of the client's cluster."""

T = TypeVar("T")
Step = Callable[[], Awaitable[T]]
"""Runs a step of a call. The observer calls it once, and returns its result."""

_log = logging.getLogger(__name__)


class Observer(Protocol):
    """Records the calls of one client. Arguments from the client's higher layers have the type `Any`."""

    def instrument(self, store: Any) -> None:
        """Wrap the public methods of a `Store`."""

    def copy_context(self) -> Context:
        """Return the context for a call that moves to another thread. It holds the program's line."""

    async def batch(
        self, store: Any, keys: Iterable[str], prepare: Callable[[str], Any], method: str, options: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Run `pipeline`. Each key stands for a call of `method` with `options`."""

    async def update(self, submit: Callable[[Any], Awaitable[T]], call: Any) -> T:
        """Submit an `Update` to its queue."""

    def lock(self, name: bytes, hold: AbstractAsyncContextManager[Any]) -> AbstractAsyncContextManager[Any]:
        """Hold the lock `name`."""

    def computation(self) -> Callable[[Any, Step[Any]], Awaitable[Any]]:
        """Note that `get_or_compute` calls its function. Return a function that runs the `Mutation` with the result."""

    def transaction(self, lease: Any) -> TransactionObserver:
        """Note that an `atomically` or a `snapshot` begins."""


class TransactionObserver(Protocol):
    """Records one `atomically` or `snapshot`, with all runs of its function."""

    async def read(self, name: bytes, step: Step[bytes]) -> bytes:
        """Read the body of the key `name`."""

    async def commit(self, bodies: Mapping[Any, bytes | None], step: Step[Any]) -> Any:
        """Commit a run. `bodies` has the `KeySteps` of each key, with the body that the run has read."""


class Hook:
    """Holds a client's observer, and the stores that a later observer must wrap."""

    def __init__(self) -> None:
        self._stores: WeakSet[object] = WeakSet()
        self.observer: Observer | None = None

    def add(self, store: object) -> None:
        """Register a new store."""
        if self.observer is None:
            self._stores.add(store)
        else:
            self.observer.instrument(store)

    def attach(self, observer: Observer) -> None:
        """Let `observer` record all further calls. A client gets at most one."""
        self.observer = observer
        while self._stores:  # another thread may still add one, which would break an iteration
            observer.instrument(self._stores.pop())


def join(client: object, addresses: Sequence[object]) -> None:
    """Add a client that has just connected to the recordings in progress."""
    for name in filter(None, os.environ.get(VARIABLE, "").split(os.pathsep)):
        directory = Path(name)
        try:
            found = directory.lstat()
        except OSError:  # the recording has ended
            continue
        if found.st_uid != os.geteuid() or found.st_mode & 0o077:
            _log.warning("this client is not recorded: %s must name a private directory of this user", VARIABLE)
            continue
        try:
            import_module("kvnode.testing.history.connections").join(client, directory)
        except Exception as error:  # the program must run on, whatever is wrong with its copy of kvnode
            _log.warning("this client is not recorded: %s; install the same kvnode as for the test", error)
            leave_note(directory, addresses)


def context_before_connecting() -> Context | None:
    """Like `Observer.copy_context`, for a client that has yet to connect. Return None if nothing is recording."""
    if os.environ.get(VARIABLE):
        with suppress(Exception):  # `join` reports what is wrong with the package
            context: Context = import_module("kvnode.testing.history.callers").context_with_origin()
            return context
    return None


def leave_note(directory: Path, addresses: Sequence[object]) -> None:
    """Tell a recording that it lacks calls to the cluster with these addresses."""
    text = ",".join(map(str, addresses)).encode()
    with suppress(OSError):
        (directory / f"{UNRECORDED}{crc32(text):08x}").write_bytes(text)
