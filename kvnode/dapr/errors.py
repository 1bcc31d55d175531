"""The errors of the state API, and the table that maps each kind of error to HTTP and gRPC status codes.

Error codes, reasons and message prefixes match the Dapr runtime, because its SDKs and its users' tests compare them.
Dapr does not report whether a failed write was applied, so two kinds are specific to kvnode: UNAVAILABLE (not applied,
safe to retry) and UNKNOWN (possibly applied; a read through the same gateway settles it, R281).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from kvclient import AccessDenied, EtagMismatch, InvalidRequest, KvError, OperationRefused, OutcomeUnknown, Overloaded
from kvclient.errors import Outcome
from kvclient.internal import cause_of_doubt

DOMAIN = "dapr.io"
RETRY_AFTER_S = 1
"""Seconds that a rejected caller is asked to wait before retrying. A full queue has usually drained by then."""
KEY_QUOTED_MAX = 1024
"""Maximum characters of an unvalidated key or store name that an error message quotes. No valid key is longer."""
FAILURES_LISTED_MAX = 8
"""Maximum number of failed items listed in a bulk call's error message. `StateError.items` has all of them."""
NOT_SERVED = "this gateway serves only Dapr's state, lock and configuration APIs; the others need a Dapr sidecar"
_TYPE = "type.googleapis.com/google.rpc."


class Call(Enum):
    """An operation of Dapr's API. Its value is the default `errorCode` for a failure of that operation."""

    GET = "ERR_STATE_GET"
    SAVE = "ERR_STATE_SAVE"
    DELETE = "ERR_STATE_DELETE"
    BULK_GET = "ERR_STATE_BULK_GET"
    BULK_DELETE = "ERR_STATE_BULK_DELETE"
    TRANSACTION = "ERR_STATE_TRANSACTION"
    LIST = "ERR_STATE_LIST"
    LOCK = "ERR_TRY_LOCK"
    UNLOCK = "ERR_UNLOCK"
    GET_CONFIGURATION = "ERR_CONFIGURATION_GET"
    SUBSCRIBE = "ERR_CONFIGURATION_SUBSCRIBE"


class Kind(Enum):
    """The category of a failure. `TABLE` maps each one to its status codes."""

    NOT_CONFIGURED = auto()
    NOT_FOUND = auto()
    NO_LOCK_STORE = auto()
    NO_CONFIGURATION_STORE = auto()
    ILLEGAL_KEY = auto()
    MALFORMED = auto()
    TOO_MANY_OPERATIONS = auto()
    NOT_SUPPORTED_OPERATION = auto()
    QUERY = auto()
    ETAG_MISMATCH = auto()
    UNAVAILABLE = auto()
    UNKNOWN = auto()
    FAILED = auto()
    FORBIDDEN = auto()
    DENIED = auto()


class Row(NamedTuple):
    """How one kind of error is reported: its HTTP status, gRPC status, Dapr `errorCode` and machine-readable reason.

    If `code` or `reason` is empty, the default error code of the failed operation (`Call`) is used. An HTTP response
    includes `details` only if `reason` is set.
    """

    status: int
    grpc: str
    """The name of a gRPC status code."""
    code: str = ""
    reason: str = ""


TABLE: Mapping[Kind, Row] = {
    Kind.NOT_CONFIGURED: Row(500, "FAILED_PRECONDITION", "ERR_STATE_STORE_NOT_CONFIGURED", "DAPR_STATE_NOT_CONFIGURED"),
    Kind.NOT_FOUND: Row(400, "INVALID_ARGUMENT", "ERR_STATE_STORE_NOT_FOUND", "DAPR_STATE_NOT_FOUND"),
    Kind.NO_LOCK_STORE: Row(400, "INVALID_ARGUMENT", "ERR_LOCK_STORE_NOT_FOUND"),
    Kind.NO_CONFIGURATION_STORE: Row(400, "INVALID_ARGUMENT", "ERR_CONFIGURATION_STORE_NOT_FOUND"),
    Kind.ILLEGAL_KEY: Row(400, "INVALID_ARGUMENT", "ERR_MALFORMED_REQUEST", "DAPR_STATE_ILLEGAL_KEY"),
    Kind.MALFORMED: Row(400, "INVALID_ARGUMENT", "ERR_MALFORMED_REQUEST"),
    Kind.TOO_MANY_OPERATIONS: Row(
        400, "INVALID_ARGUMENT", "ERR_STATE_STORE_TOO_MANY_TRANSACTIONS", "DAPR_STATE_TOO_MANY_TRANSACTIONS"
    ),
    Kind.NOT_SUPPORTED_OPERATION: Row(400, "UNIMPLEMENTED", "ERR_NOT_SUPPORTED_STATE_OPERATION"),
    Kind.QUERY: Row(500, "INTERNAL", "ERR_STATE_STORE_NOT_SUPPORTED", "DAPR_STATE_QUERYING_NOT_SUPPORTED"),
    Kind.ETAG_MISMATCH: Row(409, "ABORTED"),
    Kind.UNAVAILABLE: Row(503, "UNAVAILABLE"),
    Kind.UNKNOWN: Row(504, "DEADLINE_EXCEEDED"),
    Kind.FAILED: Row(500, "INTERNAL"),
    Kind.FORBIDDEN: Row(403, "PERMISSION_DENIED", "ERR_SHUTDOWN_NOT_ALLOWED"),
    Kind.DENIED: Row(403, "PERMISSION_DENIED", "ERR_PERMISSION_DENIED"),
}

_SETTLE = (
    "read the key with strong consistency through this gateway, which settles the write; another gateway can show the"
    " old value although the write lands later"
)
_CANNOT_SETTLE = "it is not a strong write, so it can still take effect after a read that does not show it"

_BULK_PRECEDENCE = (Kind.ETAG_MISMATCH, Kind.UNKNOWN, Kind.FAILED, Kind.UNAVAILABLE, Kind.MALFORMED)
"""The kinds of error in order of precedence, for a bulk call whose items fail in different ways.

The call reports the first listed kind that occurred. ETag mismatches come first, as in Dapr. Next come the failures
that a plain retry would not fix.
"""


@dataclass(eq=False)
class StateError(Exception):
    """A failed state API operation, with everything needed to report it over HTTP or gRPC."""

    kind: Kind
    message: str
    call: Call | None = None
    store: str = ""
    detail: str = ""
    """The cause of the error: `message` without the standard prefix that Dapr puts before it. Defaults to `message`."""
    outcome: Outcome = "not applied"
    """Whether the operation was applied. "partial" means that some items of a bulk call were applied (see `items`)."""
    metadata: Mapping[str, str] = field(default_factory=dict)
    """Key-value pairs that describe the error to programs. They are sent in its `google.rpc.ErrorInfo` detail."""
    fields: Mapping[str, str] = field(default_factory=dict)
    """Maps each invalid request field to a description of its fault, for the `google.rpc.BadRequest` error detail."""
    retry_after_s: int = 0
    items: Sequence[tuple[str, StateError | None]] = ()
    """For a bulk call, each key with the error of its item, or None if the item was applied."""

    def __post_init__(self) -> None:
        super().__init__(self.message)
        self.detail = self.detail or self.message

    @property
    def row(self) -> Row:
        """The row of `TABLE` that holds the status codes for this error.

        As in Dapr, an ETag mismatch in a transaction is reported as a generic failure.
        """
        if self.call is Call.TRANSACTION and self.kind is Kind.ETAG_MISMATCH:
            return TABLE[Kind.FAILED]
        return TABLE[self.kind]

    @property
    def code(self) -> str:
        """The `errorCode` field of the HTTP error response."""
        return self.row.code or (self.call.value if self.call else "ERR_STATE")

    @property
    def reason(self) -> str:
        """The `reason` field of the ErrorInfo detail."""
        return self.row.reason or self.code

    def details(self) -> list[dict[str, Any]]:
        """Return the `details` array of an HTTP error response, in protobuf's JSON form with ErrorInfo first."""
        info = {"@type": _TYPE + "ErrorInfo", "reason": self.reason, "domain": DOMAIN, "metadata": self.metadata}
        details: list[dict[str, Any]] = [info]
        if self.kind in (Kind.NOT_CONFIGURED, Kind.NOT_FOUND):
            return details
        resource = {"resource_type": "state", "resource_name": self.store, "owner": "", "description": ""}
        details.append({"@type": _TYPE + "ResourceInfo", **resource})
        if self.fields:
            violations = [{"field": name, "description": text} for name, text in self.fields.items()]
            details.append({"@type": _TYPE + "BadRequest", "field_violations": violations})
        return details


# -- constructors for each kind of error


def no_store(store: str, app_id: str = "", *, has_stores: bool = False, call: Call | None = None) -> StateError:
    """Return the error for an unknown store: NOT_FOUND if the gateway serves any store, otherwise NOT_CONFIGURED."""
    kind, adjective = (Kind.NOT_FOUND, "found") if has_stores else (Kind.NOT_CONFIGURED, "configured")
    store = store[:KEY_QUOTED_MAX]
    remedy = (
        "use a store of this gateway, or add [stores.NAME] to the cluster file and run `kvnode apply` (`kvnode chaos`"
        " takes that file with --config instead); a gateway with component files needs one for the store"
    )
    if call in (Call.LOCK, Call.UNLOCK):
        return StateError(Kind.NO_LOCK_STORE, f"lock store {store} not found: {remedy}")
    if call in (Call.GET_CONFIGURATION, Call.SUBSCRIBE):
        return StateError(Kind.NO_CONFIGURATION_STORE, f"configuration store {store} not found: {remedy}")
    metadata = {"appID": app_id, "remedy": remedy} if has_stores else {"appID": app_id}  # the message must be Dapr's
    return StateError(kind, f"state store {store} is not {adjective}", store=store, metadata=metadata)


def illegal_key(store: str, key: str) -> StateError:
    """Return the error for a key that contains `||`, the separator between key prefix and key."""
    key = key[:KEY_QUOTED_MAX]
    text = f"input key/keyPrefix '{key}' can't contain '||'"
    return StateError(Kind.ILLEGAL_KEY, text, store=store, fields={key: text})


def malformed(message: str) -> StateError:
    """Return the error for an invalid request, which has had no effect."""
    return StateError(Kind.MALFORMED, message)


def too_many_operations(store: str, count: int, limit: int) -> StateError:
    """Return the error for a transaction with more operations than the store allows."""
    text = f"the transaction contains {count} operations, which is more than what the state store supports: {limit}"
    metadata = {"currentOpsTransaction": str(count), "maxOpsPerTransaction": str(limit)}
    return StateError(Kind.TOO_MANY_OPERATIONS, text, store=store, call=Call.TRANSACTION, metadata=metadata)


def unknown_operation(operation: str) -> StateError:
    """Return the error for a transaction operation that is neither "upsert" nor "delete"."""
    text = f"operation type {operation:.80} not supported: use 'upsert' or 'delete'"
    return StateError(Kind.NOT_SUPPORTED_OPERATION, text, call=Call.TRANSACTION)


def no_query(store: str) -> StateError:
    """Return the error for Dapr's query API, which is not supported."""
    return StateError(Kind.QUERY, "state store does not support querying", store=store)


def not_connected(call: Call | None = None) -> StateError:
    """Return the error for a request that arrives before the process has connected to the cluster."""
    text = "the gateway is not connected to its cluster yet"
    return StateError(Kind.UNAVAILABLE, text, call=call, retry_after_s=RETRY_AFTER_S)


def no_shutdown() -> StateError:
    """Return the error for a shutdown request to a gateway that does not allow remote shutdown."""
    return StateError(
        Kind.FORBIDDEN, "remote shutdown is disabled: stop the gateway's process, or start it with --allow-shutdown"
    )


def refused_caller(reason: str) -> StateError:
    """Return the error for a request from another account, or from a web page of another site."""
    return StateError(Kind.DENIED, reason)


def failed(call: Call, store: str, key: str, error: KvError) -> StateError:
    """Convert an error of the kvnode client into the StateError for `call`."""
    wait_s = RETRY_AFTER_S if isinstance(error, Overloaded) else 0
    return make_error(classify(error), call, store, key, _detail(key, error), error.outcome, wait_s)


def make_error(
    kind: Kind,
    call: Call,
    store: str,
    key: str,
    detail: str,
    outcome: Outcome = "not applied",
    retry_after_s: int = 0,
) -> StateError:
    """Return a StateError whose message is Dapr's prefix for `call` followed by `detail`."""
    text = _message(kind, call, store, key, detail)
    return StateError(kind, text, call=call, store=store, detail=detail, outcome=outcome, retry_after_s=retry_after_s)


def classify(error: KvError) -> Kind:
    """Return the error kind that corresponds to an error of the kvnode client."""
    if error.outcome == "unknown":
        return Kind.UNKNOWN
    if isinstance(error, InvalidRequest):
        return Kind.MALFORMED
    # This is the only kind that every sidecar reports as HTTP 409.
    if isinstance(error, EtagMismatch | OperationRefused):
        return Kind.ETAG_MISMATCH
    if isinstance(error, AccessDenied):
        return Kind.DENIED
    return Kind.UNAVAILABLE if error.retryable else Kind.FAILED


def combine_failures[Result](
    call: Call, store: str, keys: Sequence[str], results: Sequence[Result | StateError]
) -> StateError | None:
    """Combine the per-item `results` of a bulk call into one error. Return None if every item was applied."""
    failures = [(key, result) for key, result in zip(keys, results, strict=True) if isinstance(result, StateError)]
    if len(failures) == len(results) == 1:
        return failures[0][1]
    if not failures:
        return None
    kinds = {error.kind for _, error in failures}
    kind = next((kind for kind in _BULK_PRECEDENCE if kind in kinds), Kind.FAILED)
    outcomes = {error.outcome for _, error in failures}
    is_untouched = len(failures) == len(results) and outcomes == {"not applied"}
    outcome: Outcome = "unknown" if "unknown" in outcomes else "not applied"
    detail = "; ".join(f"{key:.80}: {error.detail}" for key, error in failures[:FAILURES_LISTED_MAX])
    if len(failures) > FAILURES_LISTED_MAX:
        detail += f"; and {len(failures) - FAILURES_LISTED_MAX} more"
    return StateError(
        kind,
        _message(kind, call, store, failures[0][0], detail),
        call=call,
        store=store,
        detail=detail,
        outcome="partial" if len(failures) < len(results) else outcome,
        # A retry repeats the whole call, so suggest one only if no item can have been applied.
        retry_after_s=max(error.retry_after_s for _, error in failures) if is_untouched else 0,
        items=[
            (key, result if isinstance(result, StateError) else None) for key, result in zip(keys, results, strict=True)
        ],
    )


def format_outcome(outcome: Outcome) -> str:
    """Return the hyphenated form of `outcome` that is used in the `x-outcome` header and in ErrorInfo."""
    return outcome.replace(" ", "-")


def _detail(key: str, error: KvError) -> str:
    """Describe `error` without mentioning key prefixes or operation ids, which a Dapr caller does not know."""
    if isinstance(error, EtagMismatch):
        current = "does not exist" if error.current is None else f"has the ETag {error.current.etag}"
        return f"{key!r:.80} {current}, so the write's condition does not hold: read the key again"
    if isinstance(error, OutcomeUnknown):
        # A node's own text says that it has not applied the write, which is true of one attempt only.
        reason = f" ({cause_of_doubt(error.__cause__)})" if isinstance(error.__cause__, KvError) else ""
        return f"the outcome of the write is unknown{reason}: {_SETTLE if error.operation_id else _CANNOT_SETTLE}"
    return str(error)


def _message(kind: Kind, call: Call, store: str, key: str, detail: str) -> str:
    if kind is Kind.MALFORMED:
        return detail
    is_mismatch = kind is Kind.ETAG_MISMATCH and call is not Call.TRANSACTION
    mismatch_prefix = "possible etag mismatch. error from state store: " if is_mismatch else ""
    prefixes = {
        Call.GET: f"fail to get {key} from state store {store}: ",
        Call.SAVE: f"failed saving state in state store {store}: ",
        Call.DELETE: f"failed deleting state with key {key}: ",
        Call.BULK_GET: f"failed to get several keys from state store {store}: ",
        Call.BULK_DELETE: f"failed deleting state in state store {store}: ",
        Call.TRANSACTION: "error while executing state transaction: ",
        Call.LIST: f"failed to list keys of state store {store}: ",
        Call.LOCK: "failed to try acquiring lock: ",
        Call.UNLOCK: "failed to release lock: ",
        Call.GET_CONFIGURATION: f"failed to get from Configuration store {store}: ",
        Call.SUBSCRIBE: f"failed to subscribe to Configuration store {store}: ",
    }
    return prefixes[call] + mismatch_prefix + detail
