"""The process that lets Dapr sidecars use kvnode as a pluggable state store, through gRPC on a Unix socket.

Each gRPC error carries one detail message, from which the sidecar learns the kind of failure. A `BadRequest` detail
that names the field `etag` means an ETag mismatch. An `ErrorInfo` detail with the metadata `kit_error` carries the HTTP
status that the sidecar returns to its own caller.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path

import grpc
from google.protobuf.message import Message
from google.rpc import error_details_pb2
from grpc_reflection.v1alpha import reflection

import kvclient
from kvclient import ConfigError, InvalidRequest
from kvclient.internal import OPERATIONS_MAX
from kvnode.dapr import errors, options
from kvnode.dapr.admission import Admission
from kvnode.dapr.component import unix_socket
from kvnode.dapr.component.instances import Instances, make_store, select_properties
from kvnode.dapr.connect import connect_with_retry
from kvnode.dapr.errors import Call, Kind, StateError
from kvnode.dapr.field_names import SIBLINGS_NAME
from kvnode.dapr.grpc import convert
from kvnode.dapr.grpc.server import Caller, Fault, Route, Service, error_info, error_metadata, make_server, truncate
from kvnode.dapr.metadata import CAPABILITIES
from kvnode.dapr.protos import components_pb2
from kvnode.dapr.protos.pool import POOL
from kvnode.dapr.settings import SEPARATOR, ComponentSettings
from kvnode.dapr.state import Entry, StateStore
from kvnode.util import logs

log = logging.getLogger(__name__)

STATE_STORE = "dapr.proto.components.v1.StateStore"
TRANSACTIONS = "dapr.proto.components.v1.TransactionalStateStore"
MULTI_MAX_SIZE = "dapr.proto.components.v1.TransactionalStoreMultiMaxSize"
INSTANCE_NAME = "x-component-instance"
JSON_TYPE = "application/json"
RESPONSE_BYTES_MAX = 4 * 1024 * 1024
"""Maximum bytes of a response to a Dapr sidecar. A sidecar accepts no more, because it uses gRPC's default limit."""
TOO_LARGE = "the bulk get response would exceed the sidecar's limit of 4 MiB: get this key separately"
INIT_TIMEOUT_S = 5.0
"""Seconds that an Init call without a deadline waits for the cluster connection. This is Dapr's default."""

_LENGTH_BYTES = 3
"""Extra bytes to reserve for each item of a bulk response, because the item's protobuf length prefix may grow.

Each item starts as a short placeholder error. Replacing that placeholder with the value can lengthen the prefix.
"""
_ENCRYPTED = re.compile(rb"[A-Za-z0-9+/]{38,}+={0,2}\|\|")
"""A pattern that matches the start of a value encrypted by a Dapr sidecar. It never matches JSON text.

An encrypted value is base64 text, followed by `||` and the name of the encryption key. The base64 text encodes the
nonce, ciphertext and tag, which take at least 28 bytes.
"""
_OUTBOX_MARKER = re.compile(r"outbox-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The key that a sidecar's outbox adds to a transaction, and reads to learn whether the transaction committed."""


def make_fault(error: StateError) -> Fault:
    """Convert `error` to a gRPC error for a sidecar. The message is only the cause, because the sidecar adds its own
    prefix.
    """
    message = truncate(error.detail)
    if error.kind is Kind.ETAG_MISMATCH:
        violation = error_details_pb2.BadRequest.FieldViolation(field="etag", description=message)
        detail = error_details_pb2.BadRequest(field_violations=[violation])
        return Fault(grpc.StatusCode.FAILED_PRECONDITION, message, detail)
    kit = {"kit_error": "true", "http_code": str(error.row.status), "tag": error.code}
    info = error_info(error.reason, error_metadata(error) | kit)
    return Fault(grpc.StatusCode[error.row.grpc], message, info, error.retry_after_s)


class Component:
    """The gRPC handlers that serve all state stores of Dapr sidecars. Reads and writes fail until `begin` is called."""

    def __init__(self, instances: Instances) -> None:
        self._instances = instances
        self._initializing = asyncio.Lock()
        self._kv: asyncio.Future[kvclient.Kv] = asyncio.get_running_loop().create_future()
        self._stores: dict[str, StateStore] = {}

    def begin(self, kv: kvclient.Kv) -> None:
        """Start serving reads and writes through `kv`. Raises InvalidRequest if saved store settings are invalid."""
        for name, store in self._instances.all().items():
            self._stores[name] = StateStore(kv, store, has_prefixed_keys=True)
        self._kv.set_result(kv)

    def services(self, admission: Admission) -> list[grpc.GenericRpcHandler]:
        """Return the gRPC handlers of all services that the component offers."""
        state = {
            "Init": Route(self.init),
            "Features": _constant_route(components_pb2.FeaturesResponse(features=CAPABILITIES)),
            "Ping": _constant_route(components_pb2.PingResponse()),
            "Get": Route(self.get, Call.GET),
            "Set": Route(self.set, Call.SAVE),
            "Delete": Route(self.delete, Call.DELETE),
            "BulkGet": Route(self.bulk_get, Call.BULK_GET),
            "BulkSet": Route(self.bulk_set, Call.SAVE),
            "BulkDelete": Route(self.bulk_delete, Call.BULK_DELETE),
        }
        transactions = {"Transact": Route(self.transact, Call.TRANSACTION)}
        sizes = {"MultiMaxSize": _constant_route(components_pb2.MultiMaxSizeResponse(max_size=OPERATIONS_MAX))}
        return [
            Service(components_pb2.DESCRIPTOR, STATE_STORE, state, admission, make_fault),
            Service(components_pb2.DESCRIPTOR, TRANSACTIONS, transactions, admission, make_fault),
            Service(components_pb2.DESCRIPTOR, MULTI_MAX_SIZE, sizes, admission, make_fault),
        ]

    async def init(self, request: components_pb2.InitRequest, caller: Caller) -> components_pb2.InitResponse:
        """Create or reconfigure the state store that a sidecar names, and save its settings for the next start.

        If the cluster is not connected yet, this call waits for it, because a failed Init makes the sidecar exit.
        """
        instance = _instance(caller)
        try:
            used = select_properties(request.metadata.properties)
            store_settings = make_store(instance, used)
            await asyncio.wait((self._kv,), timeout=INIT_TIMEOUT_S if caller.timeout_s is None else caller.timeout_s)
            if not self._kv.done():
                raise errors.not_connected()
            store = StateStore(self._kv.result(), store_settings, has_prefixed_keys=True)
            # Finish even if the caller cancels, so that the saved settings match the ones being served.
            await asyncio.shield(asyncio.ensure_future(self._save_instance(instance, used, store)))
        except (ConfigError, InvalidRequest) as error:
            raise errors.malformed(f"component {instance}: {error}") from error
        except OSError as error:
            text = f"component {instance}: cannot save its properties: {error.strerror}"
            raise StateError(Kind.FAILED, text) from error
        log.info("instance %r uses store %r", instance, store.settings.store)
        return components_pb2.InitResponse()

    async def _save_instance(self, instance: str, used: Mapping[str, str], store: StateStore) -> None:
        async with self._initializing:
            await asyncio.to_thread(self._instances.save, instance, used)
            if (before := self._stores.get(instance)) is not None and before.settings != store.settings:
                log.warning(
                    "instance %r was reconfigured to %r; this affects every sidecar that uses it", instance, used
                )
            self._stores[instance] = store

    async def get(self, request: components_pb2.GetRequest, caller: Caller) -> components_pb2.GetResponse:
        """Read one key. The response for a missing key has neither data nor an ETag."""
        store = self._store(caller).in_session(options.get_session_token(request.metadata))
        entry = await store.with_siblings(request.metadata).get(
            request.key, convert.parse_consistency(request, _default_consistency(request))
        )
        metadata = convert.make_metadata(entry, store.session_token)
        if entry is None:
            return components_pb2.GetResponse(metadata=metadata)
        return components_pb2.GetResponse(
            data=entry.data,
            etag=components_pb2.Etag(value=entry.etag),
            metadata=metadata,
            content_type=JSON_TYPE if entry.is_json else "",
        )

    async def set(self, request: components_pb2.SetRequest, caller: Caller) -> components_pb2.SetResponse:
        """Write one value."""
        store = self._store(caller)
        await store.save(_save(request, store))
        return components_pb2.SetResponse()

    async def delete(self, request: components_pb2.DeleteRequest, caller: Caller) -> components_pb2.DeleteResponse:
        """Delete one key."""
        delete = convert.parse_delete(request, consistency=_default_consistency(request))
        await self._store(caller).delete(delete)
        return components_pb2.DeleteResponse()

    async def bulk_get(self, request: components_pb2.BulkGetRequest, caller: Caller) -> components_pb2.BulkGetResponse:
        """Read several keys, in request order. An item that cannot be read or exceeds the response limit carries an
        error.
        """
        store = self._store(caller)
        options.check_count(len(request.items))
        # The items with the same options are read together.
        numbers_by_options: dict[tuple[kvclient.Consistency | None, str], list[int]] = defaultdict(list)
        for number, item in enumerate(request.items):
            consistency = convert.parse_consistency(item, _default_consistency(item))
            numbers_by_options[consistency, item.metadata.get(SIBLINGS_NAME, "false")].append(number)
        found: dict[int, Entry | StateError | None] = {}
        for (consistency, siblings), numbers in numbers_by_options.items():
            keys = [request.items[number].key for number in numbers]
            view = store.with_siblings({SIBLINGS_NAME: siblings})
            entries = await view.get_many(keys, request.options.parallelism, consistency, caller.read_reservation.add)
            found |= zip(numbers, entries, strict=True)
        items = [_bulk_item(item.key, found[number]) for number, item in enumerate(request.items)]
        return components_pb2.BulkGetResponse(items=_fit_to_limit(items))

    async def bulk_set(self, request: components_pb2.BulkSetRequest, caller: Caller) -> components_pb2.BulkSetResponse:
        """Write several values independently. The call is not atomic."""
        store = self._store(caller)
        options.check_count(len(request.items))
        await store.save_all([_save(item, store) for item in request.items])
        return components_pb2.BulkSetResponse()

    async def bulk_delete(
        self, request: components_pb2.BulkDeleteRequest, caller: Caller
    ) -> components_pb2.BulkDeleteResponse:
        """Delete several keys independently. The call is not atomic."""
        options.check_count(len(request.items))
        deletes = [convert.parse_delete(item, consistency=_default_consistency(item)) for item in request.items]
        await self._store(caller).delete_all(deletes)
        return components_pb2.BulkDeleteResponse()

    async def transact(
        self, request: components_pb2.TransactionalStateRequest, caller: Caller
    ) -> components_pb2.TransactionalStateResponse:
        """Apply several operations atomically."""
        store = self._store(caller)
        options.check_count(len(request.operations))
        await store.transact([_operation(operation, store) for operation in request.operations])
        return components_pb2.TransactionalStateResponse()

    def _store(self, caller: Caller) -> StateStore:
        if not self._kv.done():
            raise errors.not_connected()
        instance = _instance(caller)
        store = self._stores.get(instance)
        if store is None:
            raise errors.no_store(instance)
        return store.with_current_type().within(caller.timeout_s)


def _constant_route(response: Message) -> Route:
    """Return a route that always returns the same response."""

    async def handler(request: Message, caller: Caller) -> Message:
        return response

    return Route(handler)


def _bulk_item(key: str, entry: Entry | StateError | None) -> components_pb2.BulkStateItem:
    item = components_pb2.BulkStateItem(key=key)
    if isinstance(entry, StateError):
        item.error = entry.message
    elif entry is not None:
        item.data = entry.data
        item.etag.value = entry.etag
        item.metadata.update(convert.make_metadata(entry))
        item.content_type = JSON_TYPE if entry.is_json else ""
    return item


def _fit_to_limit(items: list[components_pb2.BulkStateItem]) -> list[components_pb2.BulkStateItem]:
    """Limit a bulk get's response to `RESPONSE_BYTES_MAX` by replacing each item that does not fit with an error.

    Raises StateError if even the errors do not fit.
    """
    result = [components_pb2.BulkStateItem(key=item.key, error=TOO_LARGE) for item in items]
    remaining = RESPONSE_BYTES_MAX - components_pb2.BulkGetResponse(items=result).ByteSize()
    for number, item in enumerate(items):
        more = item.ByteSize() - result[number].ByteSize()
        if more + _LENGTH_BYTES <= remaining:
            result[number] = item
            remaining -= more + _LENGTH_BYTES
    if remaining < 0:
        raise errors.malformed(f"the {len(items)} keys alone exceed the sidecar's response limit: request fewer keys")
    return result


def _instance(caller: Caller) -> str:
    return caller.metadata.get(INSTANCE_NAME, "")


def _default_consistency(
    request: components_pb2.GetRequest | components_pb2.SetRequest | components_pb2.DeleteRequest,
) -> str:
    """Return the consistency for a request that specifies none, or "" for the store's default.

    The result is "strong" for two kinds of request:
    - A request with a `partitionKey` comes from a Dapr actor or workflow, which must read its own writes.
    - A request for an outbox marker key tells the sidecar whether a transaction committed. After a stale read, the
      sidecar could discard the message that a committed transaction should publish.
    """
    is_marker = _OUTBOX_MARKER.fullmatch(request.key.rpartition(SEPARATOR)[2])
    return "strong" if is_marker or request.metadata.get("partitionKey") else ""


def _save(request: components_pb2.SetRequest, store: StateStore, call: Call = Call.SAVE) -> options.Save:
    return convert.parse_save(
        request,
        call,
        store.name,
        content_type=request.content_type,
        consistency=_default_consistency(request),
        is_encrypted=bool(_ENCRYPTED.match(request.value)),
    )


def _operation(operation: components_pb2.TransactionalStateOperation, store: StateStore) -> options.Operation:
    if operation.HasField("set"):
        return _save(operation.set, store, Call.TRANSACTION)
    return convert.parse_delete(operation.delete)


async def run(settings: ComponentSettings) -> None:
    """Run the component until SIGTERM or SIGINT, then drain and stop. Prints one line once it is ready.

    Raises ConfigError if the state directory or the socket cannot be used.
    """
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)

    def announce(path: Path) -> None:
        logs.announce(logs.readiness_line("component", logs.SERVES, f"state.{path.stem} at {path}"))

    await serve(settings, stopped, announce)


async def serve(settings: ComponentSettings, stopped: asyncio.Event, announce: Callable[[Path], None]) -> None:
    """Run the pluggable component until `stopped` is set, then finish the in-flight calls.

    The callback `announce` receives the socket path once the component has connected to the cluster.
    """
    path = (settings.socket or unix_socket.default_path(os.environ)).absolute()
    with closing(Instances(settings.directory)) as instances:
        component = Component(instances)
        async with AsyncExitStack() as cleanup, _serving(component, path, settings):
            kv = await connect_with_retry(settings.seeds, settings.cluster, stopped)
            if kv is None:
                return
            # Close the client after the server has stopped, because in-flight calls need it.
            cleanup.push_async_callback(kv.close)
            component.begin(kv)
            announce(path)
            await stopped.wait()
            log.info("draining")


@asynccontextmanager
async def _serving(component: Component, path: Path, settings: ComponentSettings) -> AsyncIterator[None]:
    """A context manager that runs the gRPC server on the Unix socket `path`. On exit, it waits for in-flight calls."""
    unix_socket.prepare_path(path)
    server = make_server(component.services(Admission(settings.bounds)), settings.bounds)
    offered = STATE_STORE, TRANSACTIONS, MULTI_MAX_SIZE, reflection.SERVICE_NAME
    reflection.enable_server_reflection(offered, server, POOL)
    identity = await _listen(server, path, settings.socket_mode)
    try:
        yield
    finally:
        unix_socket.remove(path, identity)
        await server.stop(settings.drain_s)


async def _listen(server: grpc.aio.Server, path: Path, mode: int) -> unix_socket.Identity:
    """Start `server` on a temporary socket path, and then link that socket to `path`.

    Return the socket's device and inode numbers. Raises ConfigError if the server cannot listen there.
    """
    private = unix_socket.make_private_path(path)
    try:
        server.add_insecure_port(f"unix:{private}")
        await server.start()
        return unix_socket.publish(private, path, mode)
    except BaseException as error:
        await server.stop(None)
        if isinstance(error, RuntimeError | OSError):
            raise ConfigError(f"cannot listen on {path}: {error}") from error
        raise
    finally:
        unix_socket.remove_private_path(private)
