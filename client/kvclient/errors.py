"""The exceptions that the client raises.

Each has a wire `code`, an `outcome` (R21) and a `retryable` flag. If there is any doubt, the outcome is "unknown":
a write that timed out is never reported as not applied.
"""

from __future__ import annotations

from typing import Any

from kvclient.base_errors import InvalidRequest as InvalidRequest  # noqa: PLC0414
from kvclient.base_errors import KvError as KvError  # noqa: PLC0414
from kvclient.base_errors import Outcome as Outcome  # noqa: PLC0414
from kvclient.base_errors import ResultUnavailable as ResultUnavailable  # noqa: PLC0414
from kvclient.base_errors import SeveralSiblings as SeveralSiblings  # noqa: PLC0414
from kvclient.item import Item
from kvclient.wire import codes

RETRY_WITH_ID = "retry with its operation id"
"""The remedy in the message of an `OutcomeUnknown` that has an operation id."""
READ_TO_SETTLE = "read the key strongly with this client, which settles the write"
"""The remedy for a strong write that its caller cannot retry with an id (R281)."""
MAY_STILL_APPLY = "it has no operation id, so it can still take effect after a read that does not show it"
"""What the message says about an eventual write or a merged change of a CRDT."""


class EtagMismatch(KvError):
    """A conditional write failed: the key's ETag is not the expected one, or a key to be created already exists.

    A put with `ttl="keep"` raises it too if the key does not exist.

    The write was not applied. After a refused create, `current` is normally the existing item. It can be None if the
    call has an `operation_id`, because nodes keep refusing that id even after the key has been deleted.

    Attributes:
        current: The key's current item, or None if the key does not exist.
        key: The key whose condition failed, in the form in which it was passed to the call.
    """

    code = "etag-mismatch"

    def __init__(self, message: str, current: Item | None = None, key: str | tuple[Any, str] = "") -> None:
        super().__init__(message)
        self.current = current
        self.key = key


class OperationRefused(KvError):
    """The key's current value does not allow the operation, so it was not applied.

    For example, `add` found a value that is not an integer, or the sum would be out of bounds.

    Attributes:
        current: The key's current item, or None if the key does not exist.
    """

    code = "operation-refused"

    def __init__(self, message: str, current: Item | None = None) -> None:
        super().__init__(message)
        self.current = current


class LockNotAcquired(KvError):
    """Another client held the lock for the whole time that `Store.lock` was allowed to wait.

    A transaction with `lease=` raises this error if the lock was lost or released. The transaction was not applied, and
    `retryable` is False.

    Attributes:
        current: The lock's item, whose value identifies the holder, or None if the holder is not known.
    """

    code = "lock-not-acquired"
    retryable = True

    def __init__(self, message: str, current: Item | None = None) -> None:
        super().__init__(message)
        self.current = current


class LockLost(KvError):
    """A lock's block or decorated call has run to its end, or `release` was called, but the lock was lost before.

    Another holder may have run at the same time. What the block has done is not undone, so do not simply repeat it.

    It is not raised if the program has learned of the loss, from `Lease.lost` or from a transaction with `lease=`, or
    if the block raises another exception.
    """

    code = "lock-lost"
    outcome = "unknown"


class OutcomeUnknown(KvError):
    """The write may or may not have been applied, and may still be applied until a later operation settles it.

    To find out, repeat the call with `operation_id=error.operation_id`, from any process. An operation is never applied
    twice. Or read the key with the same client: a default or strong read first settles the write, so a write that it
    does not find never takes effect. A read by another client proves nothing of the kind, and no read can settle an
    eventual write or a merged change of a CRDT.

    Attributes:
        operation_id: The id to retry with. It is empty for calls that have none: `atomically`, an eventual write such
            as a put with `w=1`, and a merged change of a CRDT, such as a default `add`.
        retryable: False if repeating the call cannot determine the outcome, for example because it is too late and the
            nodes no longer have a record of the operation. Also False if the client was closed; another client can
            then repeat the call with the operation id.
        reason: The error message without its advice. It can be empty if the advice is not to use the operation id.
        item: The item that a `pop` may have deleted. None for other calls.
    """

    code = codes.OUTCOME_UNKNOWN
    outcome = "unknown"
    retryable = True
    reason: str = ""
    item: Item | None = None

    def __init__(self, message: str, operation_id: str = "", *, retryable: bool = True) -> None:
        super().__init__(message)
        self.operation_id = operation_id
        self.retryable = retryable


class QuorumUnreachable(KvError):
    """Too few replicas of the key are reachable to form a quorum. The operation was not applied.

    A default call needs a majority of the replicas. A read with `consistency="eventual"` needs one, but can be stale.
    """

    code = codes.QUORUM_UNREACHABLE
    retryable = True


class Overloaded(KvError):
    """A queue, a request limit or a disk is full, so the request was rejected at once. It was not applied."""

    code = codes.OVERLOADED
    retryable = True


class StoreFull(KvError):
    """The write would take its store over the budget `bytes_max`, so it was not applied.

    The message names the store, its size and its budget. Reads, deletes and writes that do not grow the store still
    work. The client does not retry.
    """

    code = codes.STORE_FULL


class DeadlineExceeded(KvError):
    """The timeout expired before the operation could take effect. It was not applied."""

    code = codes.DEADLINE_EXCEEDED
    retryable = True


class ClockSkew(KvError):
    """The node rejected a write because of the nodes' clocks. It was not applied.

    Either its clock differs too much from the others, or most clocks have just jumped forward, which would end the
    write's TTL early.
    """

    code = codes.CLOCK_SKEW
    retryable = True


class AccessDenied(KvError):
    """The authenticated user is not allowed to perform the operation, on any node. It was not applied."""

    code = codes.DENIED


class NotConnected(KvError):
    """No usable node could be reached. The operation was not applied.

    This includes a closed client, a peer that is not a node of this cluster, and nodes that are too old for this
    client; `retryable` is then False. It is also False if the nodes have revoked the client's token, or have denied its
    credentials for a minute. If a lazy client cannot connect for a call with an `operation_id`, the `outcome` is
    "unknown", because an earlier call may have applied that id.

    Attributes:
        all_refused: True if connecting failed because every address refused the TCP connection, which usually means
            that no node is running there.
    """

    code = codes.NOT_CONNECTED
    retryable = True
    all_refused: bool = False


class InternalError(KvError):
    """A node hit an internal error while it processed the request; its log has the traceback.

    This error is also raised if two connections broke while the request was pending. The client then does not try a
    third node, because the request may be crashing the nodes.

    In both cases, the operation was not applied. A write that may have been applied raises `OutcomeUnknown` instead.
    """

    code = codes.INTERNAL


class ConfigError(KvError, ValueError):
    """A configuration file or value is invalid; the message names it and the remedy. Nothing was started."""

    code = "config"


def client_closed() -> NotConnected:
    """Return the error of a call on a closed client. It is not retryable, because a client never opens again."""
    error = NotConnected("the client is closed: connect again")
    error.retryable = False
    return error


def advise_without_id(error: KvError, remedy: str) -> KvError:
    """Put `remedy` in place of any advice to retry with an operation id, for a call that takes none. Return `error`."""
    if isinstance(error, OutcomeUnknown):
        error.args = (str(error).replace(RETRY_WITH_ID, remedy), *error.args[1:])
    return error


BY_CODE: dict[str, type[KvError]] = {error.code: error for error in KvError.__subclasses__()}
"""Maps each wire error code to its exception class."""
