"""The whole error tree on one page: what a caller may catch, and whether the operation took effect.

Each class has a wire `code`, an `outcome` ("applied", "not applied" or "unknown": R21) and `retryable` (the same call
may succeed later without a change by the caller).  When in doubt the outcome is "unknown": a timeout is never called a
failure.
"""

from __future__ import annotations

from kvclient.base_errors import InvalidRequest as InvalidRequest  # noqa: PLC0414
from kvclient.base_errors import KvError as KvError  # noqa: PLC0414
from kvclient.base_errors import Outcome as Outcome  # noqa: PLC0414
from kvclient.item import Item


class EtagMismatch(KvError):
    """A first-write lost: the key's current version is not the ETag's, or the key to be created exists.

    `key` says which, as the call has named it; `current` is the item that stands there now, or None if the key is
    absent.  Not applied.
    """

    code = "etag-mismatch"

    def __init__(self, message: str, current: Item | None = None, key: str | tuple[str, str] = "") -> None:
        super().__init__(message)
        self.current = current
        self.key = key


class OperationRefused(KvError):
    """What stands under the key does not allow the operation: an `add` found no integer, or its sum is out of bounds.

    `current` is the item that stands there now, or None if the key is absent.  Not applied.
    """

    code = "operation-refused"

    def __init__(self, message: str, current: Item | None = None) -> None:
        super().__init__(message)
        self.current = current


class LockNotAcquired(KvError):
    """Somebody else has held a lock for as long as this call would wait; `current` is the item that says who."""

    code = "lock-not-acquired"
    retryable = True

    def __init__(self, message: str, current: Item | None = None) -> None:
        super().__init__(message)
        self.current = current


class OutcomeUnknown(KvError):
    """The operation may have been applied, or may still be, until a later one settles it.

    Ask again with `operation_id=error.operation_id`: the same operation is never applied twice.  `operation_id` is
    empty for an eventual write, which is not sent again by itself (R25).  `retryable` is False if it is too late: no
    node can tell any more, and asking again changes nothing.
    """

    code = "outcome-unknown"
    outcome = "unknown"
    retryable = True

    def __init__(self, message: str, operation_id: str = "", *, retryable: bool = True) -> None:
        super().__init__(message)
        self.operation_id = operation_id
        self.retryable = retryable


class QuorumUnreachable(KvError):
    """Too few replicas of the key are connected; nothing was sent.  Not applied."""

    code = "quorum-unreachable"
    retryable = True


class Overloaded(KvError):
    """A queue, a window or a disk is at its bound, so the request was refused at once.  Not applied."""

    code = "overloaded"
    retryable = True


class DeadlineExceeded(KvError):
    """The time was up before anything that could take effect was sent.  Not applied."""

    code = "deadline-exceeded"
    retryable = True


class ClockSkew(KvError):
    """The node's clock is too far from the others', so it takes no eventual write (R2-R4).  Not applied."""

    code = "clock-skew"
    retryable = True


class AccessDenied(KvError):
    """The user as whom this client came may not do this, here or at any node.  Not applied."""

    code = "denied"


class NotConnected(KvError):
    """No node could be reached, or what was reached is no node of this cluster, or too old for what is asked.  Not
    applied."""

    code = "not-connected"
    retryable = True


class InternalError(KvError):
    """A node failed while it worked on the request, which is a defect of the node: its log has the traceback.

    Also raised for a request on which two connections have died: it is not carried to a third node, for it may be what
    ends them.  Not applied; a write that may have been applied is OutcomeUnknown instead.
    """

    code = "internal"


class ConfigError(KvError, ValueError):
    """A configuration value is wrong; the message names the key, the value and the mend.  Nothing was started."""

    code = "config"


BY_CODE: dict[str, type[KvError]] = {error.code: error for error in KvError.__subclasses__()}
"""Wire code -> class."""
