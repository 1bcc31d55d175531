"""The hook through which `kvnode.History` and `kvnode chaos` record the clients of any process.

A recorded client has an `Observer`. As tracing does, it wraps the public methods of that client's stores, so the gets
and puts of other clients do not even test for it. A call of several steps passes it the steps that read or write.

`KVNODE_RECORDING` lists the directories of the recordings in progress. In each of them, kvnode registers the module
that takes new clients, so the client knows none of kvnode's modules. Only a private directory of this user counts, and
only a module of that package. A process without the package leaves a note, so that the history knows of its gap.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import Context
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar, cast
from weakref import WeakSet
from zlib import crc32

VARIABLE: Final = "KVNODE_RECORDING"
UNRECORDED: Final = "unrecorded-"
"""The beginning of the name of a note. The note lists the addresses of the client's cluster."""
_RECORDER: Final = "recorder"
"""The file with the name of a recording's `Recorder`."""

T = TypeVar("T")
Step = Callable[[], Awaitable[T]]
"""Runs a step of a call. The observer calls it once, and returns its result."""

_log = logging.getLogger(__name__)
_hooks: Final[WeakSet[Hook]] = WeakSet()
"""The hooks of this process's clients."""


class Recorder(Protocol):
    """The module that a recording has registered."""

    def join(self, client: Any, directory: Path) -> None:
        """Give a client an observer, if it belongs to the recording in `directory`."""

    def copy_context(self) -> Context:
        """Like `Observer.copy_context`."""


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

    def lock(
        self, name: bytes, hold: AbstractAsyncContextManager[Any], *, may_fail: bool
    ) -> AbstractAsyncContextManager[Any]:
        """Hold the lock `name`. Unless `may_fail`, the call waits through any outage."""

    def computation(self) -> Callable[[Any, Step[Any]], Awaitable[Any]]:
        """Note that `get_or_compute` calls its function. Return a function that runs the `Mutation` with the result."""

    def transaction(self, lease: Any, timeout_s: float) -> TransactionObserver:
        """Note that an `atomically` or a `snapshot` begins."""


class TransactionObserver(Protocol):
    """Records one `atomically` or `snapshot`, with all runs of its function."""

    async def read(self, name: bytes, step: Step[bytes]) -> bytes:
        """Read the body of the key `name`."""

    async def commit(self, bodies: Mapping[Any, Any], step: Step[Any]) -> Any:
        """Commit a run, alone or in a batch.

        `bodies` has the `KeySteps` of each key, with the body or the `BufferedWrite` that the run has read, if any.
        """


class Hook:
    """Holds a client's observer, and the stores that a later observer must wrap."""

    def __init__(self) -> None:
        self._stores: WeakSet[object] = WeakSet()
        self.observer: Observer | None = None
        self.process = os.getpid()
        _hooks.add(self)

    def add(self, store: object) -> None:
        """Register a new store."""
        self._stores.add(store)
        if self.observer is not None:
            self.observer.instrument(store)

    def stores(self) -> list[Any]:
        """Return the client's stores."""
        return _members(self._stores)

    def attach(self, observer: Observer) -> None:
        """Let `observer` record all further calls. A client gets at most one."""
        stores = self.stores()
        self.observer = observer
        for store in stores:
            observer.instrument(store)


def _members[T](members: WeakSet[T]) -> list[T]:
    while True:
        with suppress(RuntimeError):  # another thread has added one
            return list(members)


def begin(directory: Path, recorder: str) -> None:
    """Pass each client that connects from now on to the module `recorder`, also in new subprocesses."""
    (directory / _RECORDER).write_text(recorder)
    os.environ[VARIABLE] = os.pathsep.join([*_names(), str(directory)])


def end(directory: Path) -> None:
    """Undo `begin`."""
    if others := [name for name in _names() if name != str(directory)]:
        os.environ[VARIABLE] = os.pathsep.join(others)
    else:
        os.environ.pop(VARIABLE, None)


def _names() -> list[str]:
    return list(filter(None, os.environ.get(VARIABLE, "").split(os.pathsep)))


def _is_private(directory: Path) -> bool:
    found = directory.lstat()
    return found.st_uid == os.geteuid() and not found.st_mode & 0o077


def _recorder(directory: Path) -> Recorder:
    name = (directory / _RECORDER).read_text()
    if name.partition(".")[0] != "kvnode":
        raise ImportError(f"the recorder {name!r:.80} is not part of kvnode")
    return cast(Recorder, import_module(name))


def join(client: object, addresses: Sequence[object]) -> None:
    """Add a client that has just connected to the recordings in progress."""
    problem = ""
    for directory in map(Path, _names()):
        try:
            if _is_private(directory):
                _recorder(directory).join(client, directory)
            else:
                problem = f"{VARIABLE} must name a private directory of this user"
        except Exception as error:  # the program must run on, whatever is wrong with its copy of kvnode
            if os.path.exists(directory):  # otherwise the recording has ended
                problem = f"{error}; install the same kvnode as for the test"
                leave_note(directory, addresses)
    if problem:
        _log.warning("this client is not recorded: %s", problem)


def join_connected(directory: Path) -> None:
    """Add the clients that this process has connected earlier to a recording."""
    for hook in _members(_hooks):
        if hook.process == os.getpid() and (stores := hook.stores()):
            _recorder(directory).join(stores[0], directory)


def context_before_connecting() -> Context | None:
    """Like `Observer.copy_context`, for a client that has yet to connect. Return None if nothing is recording."""
    for directory in map(Path, _names()):
        with suppress(Exception):  # `join` reports what is wrong
            if _is_private(directory):
                return _recorder(directory).copy_context()
    return None


def leave_note(directory: Path, addresses: Sequence[object]) -> None:
    """Tell a recording that it lacks calls to the cluster with these addresses."""
    text = ",".join(map(str, addresses)).encode()
    with suppress(OSError):
        (directory / f"{UNRECORDED}{crc32(text):08x}").write_bytes(text)
