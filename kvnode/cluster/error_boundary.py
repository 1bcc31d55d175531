"""Who pays for an exception that nobody foresaw: the request that it was raised for, or this node.

Decides: that what a client sends can fail its own request only, with one traceback in the log for each kind; and that
the node ends where its own state is in doubt.  Leaves to others: the outcome that the client is told (R21): each
`Accountable` knows whether it has sent anything.

Why the line is where it is: docs/decisions/0007.

Work for a request begins in a few places, and each of them says whose it is: where the request is let in
(`coordinator.admission`), where a conversation hears what it has waited for (`conversations`), where a question has its
turn (`coordinator.questions`, `scan`), and where deadlines are swept (`strong`).  Behind them nothing is caught.

What ends the node all the same:
- a broken invariant (InvariantViolation, AssertionError) and damaged or failing storage (R45-R47);
- whatever passes through a room that keeps this node's copies (`_COPIES`): one of them may be half changed;
- whatever is raised for a message of another node, or for work that no client asked for.  A peer runs the same code,
  and what it sends changes copies.  (A malformed message is foreseen: MessageError ends its link.)
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from traceback import walk_tb
from typing import Final, Protocol

from kvclient.wire.messages import MessageError
from kvnode.core.paxos.register import InvariantViolation
from kvnode.storage.errors import StorageError

_FATAL: Final = (InvariantViolation, StorageError, AssertionError, MessageError)
"""Never a request's own: MessageError is for the link."""
_COPIES: Final = (
    "kvnode.core.model.hlc",
    "kvnode.core.paxos.register",
    "kvnode.cluster.promise_ceiling",
    "kvnode.replica.",
    "kvnode.storage.",
)
"""Modules whose state must be right for anything that this node says to be true."""
_KINDS_MAX: Final = 256
"""Tracebacks in the log of one life of a node."""
_TEXT: Final = "a request failed by a defect of this program, and the node goes on (said once for each kind)"

_log: Final = logging.getLogger("kvnode")


class ErrorOwner(Protocol):
    """Somebody who works for a client, and can tell it that this has failed."""

    def on_internal_error(self) -> None:
        """Answer truthfully, not applied or unknown, and forget the work.  What this raises ends the node."""


class ErrorBoundary:
    """The exceptions of one node that nobody foresaw."""

    def __init__(self) -> None:
        self.count = 0
        """Requests that failed so."""
        self.on_internal_error: Callable[[Exception], None] = lambda defect: None
        """Sees each of them first; a test that raises it again misses none."""
        self._kinds: set[tuple[type, str, int]] = set()

    def run(self, owner: ErrorOwner, work: Callable[[], object]) -> None:
        """Do some work of `owner`; if it raises, `owner` fails and nobody else."""
        try:
            work()
        except Exception as defect:
            self.take(defect, owner)

    def take(self, defect: Exception, owner: object) -> None:
        """Let `owner` fail for what its work has raised, or raise it again: then it ends the node, or the link."""
        path = [(str(frame.f_globals.get("__name__")), line) for frame, line in walk_tb(defect.__traceback__)]
        is_ours = isinstance(defect, _FATAL) or any(module.startswith(_COPIES) for module, _ in path)
        on_defect = getattr(owner, "on_internal_error", None)
        if is_ours or on_defect is None:
            raise defect
        self.on_internal_error(defect)
        self.count += 1
        kind = (type(defect), *path[-1])
        if kind not in self._kinds and len(self._kinds) < _KINDS_MAX:
            self._kinds.add(kind)
            _log.error("%s: %r", _TEXT, defect, exc_info=defect)
        on_defect()
