"""Error boundary: determine whether an unexpected exception fails one request or stops the node.

An exception caused by a client's input fails only that client's request. The traceback is logged once for each kind of
error. The request's `ErrorOwner` reports the outcome to the client (R21), because it knows whether anything was sent.
The node stops if its own state may be corrupt. See docs/development/decisions/0007 for the reasoning.

Exceptions are caught only where work on a request starts or resumes: admission (`coordinator.admission`), the
resumption of an RPC (`rpc`), the start of a queued slow request (`coordinator.scheduling.backlog`, `coordinator.scan`),
and the deadline check (`coordinator.strong.rounds`).

These exceptions still stop the node:

- a broken invariant (InvariantViolation, AssertionError), and damaged or failing storage (R45-R47);
- any exception that passes through a module that holds replica state (`_COPIES`), which may be half modified;
- any exception raised while handling another node's message, or in work that no client requested. Peers run the same
  code, and their messages modify replica state. (A malformed message is an expected error: MessageError closes its
  link.)
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from traceback import walk_tb
from typing import Final, Protocol

from kvnode.core.paxos.register import InvariantViolation
from kvnode.server.messages import MessageError
from kvnode.server.storage.errors import StorageError

_FATAL: Final = (InvariantViolation, StorageError, AssertionError, MessageError)
"""Exceptions that are always re-raised. MessageError then closes the link; the others stop the node."""
_COPIES: Final = (
    "kvnode.core.model.hlc",
    "kvnode.core.paxos.register",
    "kvnode.server.cluster.promise_ceiling",
    "kvnode.server.replica.",
    "kvnode.server.storage.",
)
"""Name prefixes of the modules that hold replica state.

If an exception passes through one of these modules, the node stops, because that state may be half modified.
"""
_KINDS_MAX: Final = 256
"""Maximum number of distinct tracebacks that one process logs."""
_TEXT: Final = "a request failed with an internal error; the node keeps running (logged once per kind of error)"

_log: Final = logging.getLogger("kvnode")


class ErrorOwner(Protocol):
    """An object that works on a client's request and can report its failure to the client."""

    def on_internal_error(self) -> None:
        """Abandon the work, and tell the client either that the request had no effect or that its effect is unknown.

        An exception raised here stops the node.
        """


class ErrorBoundary:
    """Confines an unexpected exception to the request that caused it, where that is safe."""

    def __init__(self) -> None:
        self.count = 0
        """Number of requests that have failed with an internal error."""
        self.on_internal_error: Callable[[Exception], None] | None = None
        """An optional callback for each exception that fails a request without stopping the node.

        Tests re-raise here, so that no error goes unnoticed.
        """
        self._kinds: set[tuple[type, str, int]] = set()

    def run(self, owner: ErrorOwner, work: Callable[[], object]) -> None:
        """Call `work`, and if it raises, fail only the request that `owner` is handling.

        An exception that may mean corrupt node state, or a malformed message, is re-raised instead.
        """
        try:
            work()
        except Exception as error:
            self.take(error, owner)

    def take(self, error: Exception, owner: object) -> None:
        """Fail the request that `owner` was handling when `error` was raised, and log each kind of error once.

        Re-raises `error` if node state may be corrupt, if a message was malformed, or if `owner` cannot report
        failures.
        """
        path = [(str(frame.f_globals.get("__name__")), line) for frame, line in walk_tb(error.__traceback__)]
        is_fatal = isinstance(error, _FATAL) or any(module.startswith(_COPIES) for module, _ in path)
        fail_owner = getattr(owner, "on_internal_error", None)
        if is_fatal or fail_owner is None:
            raise error
        if self.on_internal_error is not None:
            self.on_internal_error(error)
        self.count += 1
        kind = (type(error), *path[-1])
        if kind not in self._kinds and len(self._kinds) < _KINDS_MAX:
            self._kinds.add(kind)
            _log.error("%s: %r", _TEXT, error, exc_info=error)
        fail_owner()
