"""The gRPC server shared by the gateway and the component: authentication, admission, deadlines and error encoding.

Every error raised here carries a `google.rpc.Status` with exactly one detail, in trailers small enough for any client.

Errors raised by gRPC itself have no detail. RESOURCE_EXHAUSTED, for an oversized message or too many concurrent calls,
means that nothing was applied. UNAVAILABLE without a detail means that the connection broke and the outcome is unknown.
"""

from __future__ import annotations

import hmac
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, NamedTuple, NoReturn

import grpc
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.protobuf.message import DecodeError, Message
from google.rpc import error_details_pb2, status_pb2

from kvnode.dapr import errors
from kvnode.dapr.admission import RESPONSE_BYTES_UNCOUNTED, Admission, Reservation
from kvnode.dapr.errors import Call, Kind, StateError
from kvnode.dapr.protos import pool
from kvnode.dapr.settings import Bounds
from kvnode.util import current_request

log = logging.getLogger(__name__)

TEXT_BYTES_MAX = 1024
"""Maximum bytes of a gRPC error's message. The error's list of failed items has the same limit.

The limit is low because clients accept only 8 KiB of trailers. The trailers must hold the list and two copies of the
message, one percent-encoded and one in base64.
"""
TOKEN_NAME = "dapr-api-token"
MARGIN_S_MAX = 0.05
"""Maximum seconds of the caller's timeout that are reserved for sending the response.

The reserve lets the caller receive a detailed error instead of a bare timeout. It never exceeds a tenth of the timeout.
"""
RPCS_PER_REQUEST = 2
"""gRPC's own limit on concurrent calls, as a multiple of the setting `requests_in_flight_max`.

It is above 1 so that excess calls are rejected by our admission control, which gives a descriptive error.
"""
KEEPALIVE_MS = 30_000
"""Interval of the HTTP/2 pings that keep a firewall from forgetting a quiet connection, such as a subscription's."""
KEEPALIVE_TIMEOUT_MS = 600_000
"""How long a client may take to answer a ping. It is long, because Dapr's SDKs do not subscribe again after a pause."""
CLIENT_PING_MS_MIN = 5_000
"""A client that keeps pinging faster is disconnected. This is half the documented 10 s, to allow for jitter."""

Trailers = tuple[tuple[str, str | bytes], ...]


class Fault(NamedTuple):
    """A gRPC error to return to the caller: status code, message, one detail and an optional retry delay."""

    code: grpc.StatusCode
    message: str
    detail: Message
    retry_after_s: int = 0

    def trailers(self) -> Trailers:
        """Return the gRPC trailing metadata for this error: its encoded status and detail, and any retry delay."""
        status = status_pb2.Status(code=self.code.value[0], message=self.message)
        status.details.add().Pack(self.detail)
        details: Trailers = (("grpc-status-details-bin", status.SerializeToString()),)
        if self.retry_after_s:
            details += (("grpc-retry-pushback-ms", str(self.retry_after_s * 1000)),)
        return details


class Caller(NamedTuple):
    """The context of one gRPC call: its timeout, its metadata and its admission reservation."""

    timeout_s: float | None
    """Seconds available for the cluster operation, or None if the caller set no deadline."""
    metadata: Mapping[str, str]
    """The call's gRPC metadata. If a name is repeated, the first value wins."""
    read_reservation: Reservation
    """A memory reservation for the values that this call has read from the cluster.

    It counts against the process's limit on buffered bytes.
    """
    context: grpc.aio.ServicerContext[bytes, bytes]
    """gRPC's context object, through which a handler sends response headers and the messages of a stream."""


Handler = Callable[[Any, Caller], Awaitable[Message]]


class Route(NamedTuple):
    """The handler of one gRPC method, with the Dapr API operation (`call`) that determines the default error code.

    The handler of a streaming method writes its messages to `Caller.context`, and its result is ignored.
    """

    handler: Handler
    call: Call | None = None


FaultFactory = Callable[[StateError], Fault]


class Service(grpc.GenericRpcHandler):
    """Dispatches the calls of one gRPC service to their routes, with authentication and admission control."""

    def __init__(
        self,
        file: FileDescriptor,
        name: str,
        routes: Mapping[str, Route],
        admission: Admission,
        make_fault: FaultFactory,
        *,
        token: str = "",
        account_refusal: Callable[[str], Awaitable[str]] | None = None,
        unimplemented_message: str = "",
    ) -> None:
        """Create the gRPC service `name`, which `file` declares. `routes` maps method names to their handlers.

        `account_refusal` gets the address of each caller, and returns the reason to refuse its account, or "".
        If `unimplemented_message` is set, a call of any other method fails with that message.
        """
        self._prefix = f"/{name}/"
        methods = pool.get_methods(file, name)
        self._admission = admission
        self._make_fault = make_fault
        self._token = token.encode()
        self._account_refusal = account_refusal
        self._unimplemented_message = unimplemented_message
        self._handlers = {self._prefix + call: self._handler(methods[call], route) for call, route in routes.items()}

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler for a call, or None to let another service handle it."""
        handler = self._handlers.get(handler_call_details.method)
        if handler is None and self._unimplemented_message and handler_call_details.method.startswith(self._prefix):
            call = handler_call_details.method.removeprefix(self._prefix)
            return grpc.stream_stream_rpc_method_handler(self._unimplemented(call))
        return handler

    def _handler(self, method: MethodDescriptor, route: Route) -> grpc.RpcMethodHandler[Any, Any]:
        request_class = pool.request_class(method)
        name = f"gRPC {method.name}"

        async def run(raw: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
            current_request.begin(name, context.peer())
            caller = _caller(context, self._admission)
            if refusal := await self._authenticate(caller):
                return await _abort(context, refusal)
            try:
                reservation = Reservation(self._admission)
                reservation.admit(len(raw), route.call)
                try:
                    response = (await route.handler(_parse_request(request_class, raw), caller)).SerializeToString()
                    caller.read_reservation.release()
                    self._reserve_response(len(response), route, context)
                    return response
                finally:
                    caller.read_reservation.release()
                    reservation.release()
            except StateError as error:
                error.call = error.call or route.call
                fault = self._make_fault(error)
            except Exception:
                log.exception("internal error while handling a gRPC call")
                fault = self._make_fault(_internal_error(route.call))
            return await _abort(context, fault)

        if method.server_streaming:
            return grpc.unary_stream_rpc_method_handler(run)
        return grpc.unary_unary_rpc_method_handler(run)

    def _reserve_response(self, size: int, route: Route, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        """Count a large response against the process's limit on buffered bytes until the call ends.

        Raises StateError if the limit would be exceeded. This cannot fail a write that was already applied, because
        only reads have large responses.
        """
        if size <= RESPONSE_BYTES_UNCOUNTED:
            return
        reservation = Reservation(self._admission)
        reservation.add(size, route.call)
        context.add_done_callback(lambda _: reservation.release())  # type: ignore[arg-type]  # The type stub expects a class.

    def _unimplemented(self, call: str) -> Any:
        async def run(_: Any, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
            info = error_info("UNIMPLEMENTED", {})
            fault = Fault(grpc.StatusCode.UNIMPLEMENTED, truncate(f"{call:.200}: {self._unimplemented_message}"), info)
            await _abort(context, await self._authenticate(_caller(context, self._admission)) or fault)

        return run

    async def _authenticate(self, caller: Caller) -> Fault | None:
        """Return the error for a caller that lacks the token or belongs to another account, or None."""
        if self._token and not hmac.compare_digest(caller.metadata.get(TOKEN_NAME, "").encode(), self._token):
            return _no_token()
        # No result is kept: gRPC does not say when a connection ends, and another account may then take its port.
        if self._account_refusal and (reason := await self._account_refusal(caller.context.peer())):
            return self._make_fault(errors.refused_caller(reason))
        return None


def make_server(services: Iterable[grpc.GenericRpcHandler], bounds: Bounds) -> grpc.aio.Server:
    """Return a gRPC server for `services` that is not listening yet."""
    options = [
        ("grpc.max_receive_message_length", bounds.body_bytes_max),
        ("grpc.max_send_message_length", -1),
        ("grpc.max_metadata_size", bounds.header_bytes_max),
        ("grpc.absolute_max_metadata_size", bounds.header_bytes_max),
        ("grpc.max_concurrent_streams", bounds.requests_in_flight_max),
        ("grpc.server_handshake_timeout_ms", int(bounds.request_timeout_s * 1000)),
        ("grpc.keepalive_time_ms", KEEPALIVE_MS),
        ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", CLIENT_PING_MS_MIN),
        ("grpc.so_reuseport", 0),  # Make a second server on the same port fail instead of sharing the port.
    ]
    server = grpc.aio.server(options=options, maximum_concurrent_rpcs=RPCS_PER_REQUEST * bounds.requests_in_flight_max)
    server.add_generic_rpc_handlers(tuple(services))
    return server


def error_info(reason: str, metadata: Mapping[str, str]) -> error_details_pb2.ErrorInfo:
    """Return the machine-readable ErrorInfo detail of an error."""
    return error_details_pb2.ErrorInfo(reason=reason, domain=errors.DOMAIN, metadata=dict(metadata))


def error_metadata(error: StateError) -> dict[str, str]:
    """Return the key-value pairs of the gRPC `ErrorInfo` detail, which describe `error` to programs.

    `outcome` says whether the call was applied. For a bulk call, `failures` counts the failed items and `failed` lists
    them.
    """
    metadata = {name: truncate(text) for name, text in error.metadata.items()} | {
        "outcome": errors.format_outcome(error.outcome)
    }
    failures = [
        (at, errors.format_outcome(cause.outcome)) for at, (_, cause) in enumerate(error.items) if cause is not None
    ]
    if failures:
        metadata["failures"] = str(len(failures))
        metadata["failed"] = _encode_failures(failures)
    return metadata


def _encode_failures(failures: Iterable[tuple[int, str]]) -> str:
    """Encode the failed items of a bulk call as a JSON object that maps each outcome to a list of item indexes.

    Items that do not fit into `TEXT_BYTES_MAX` are omitted.
    """
    indexes: dict[str, list[int]] = {}
    remaining = TEXT_BYTES_MAX - len('{"not-applied":[],"unknown":[]}')
    for number, outcome in failures:
        remaining -= len(f"{number},")
        if remaining < 0:
            break
        indexes.setdefault(outcome, []).append(number)
    return json.dumps(indexes, separators=(",", ":"))


def truncate(text: str) -> str:
    """Truncate `text` to `TEXT_BYTES_MAX` bytes of UTF-8, so that it fits into gRPC trailers."""
    raw = text.encode(errors="replace")
    return text if len(raw) <= TEXT_BYTES_MAX else raw[: TEXT_BYTES_MAX - 3].decode(errors="ignore") + "…"


async def _abort(context: grpc.aio.ServicerContext[Any, Any], fault: Fault) -> NoReturn:
    await context.abort(fault.code, fault.message, fault.trailers())


def _no_token() -> Fault:
    return Fault(grpc.StatusCode.UNAUTHENTICATED, "invalid api token", error_info("UNAUTHENTICATED", {}))


def _internal_error(call: Call | None) -> StateError:
    text = "internal error (see the server's log); a write may or may not have been applied"
    return StateError(Kind.FAILED, text, call=call, outcome="unknown")


def _parse_request(request_class: type[Message], raw: bytes) -> Message:
    try:
        return request_class.FromString(raw)
    except DecodeError as error:
        raise errors.malformed(f"the message is not a valid {request_class.DESCRIPTOR.name}: {error}") from error


def _caller(context: grpc.aio.ServicerContext[Any, Any], admission: Admission) -> Caller:
    left_s: float | None = context.time_remaining()
    metadata: dict[str, str] = {}
    for name, value in context.invocation_metadata() or ():
        metadata.setdefault(name, value if isinstance(value, str) else value.decode("latin-1"))
    return Caller(None if left_s is None else _usable_s(left_s), metadata, Reservation(admission), context)


def _usable_s(left_s: float) -> float:
    return max(left_s - min(MARGIN_S_MAX, left_s / 10), 0.001)
