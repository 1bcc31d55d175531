"""kvnode as a pluggable component of Dapr: what a sidecar calls, at a Unix socket.

Decides: which services are offered, which instance a call concerns, which failures look like what to a sidecar, and how
the process starts and stops.  Leaves to others: what the operations mean (`state`), the fields (`messages`), what an
instance was told (`instances`), the socket's file (`sockets`), how a call is let in (`rpc`).

A sidecar understands a failure by its one detail: BadRequest with the field `etag` is a mismatch; ErrorInfo with
`kit_error` names the HTTP status that its caller gets.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path

import grpc
from google.protobuf.message import Message
from google.rpc import error_details_pb2
from grpc_reflection.v1alpha import reflection

import kvclient
from kvclient import ConfigError, InvalidRequest
from kvclient.transaction import OPERATIONS_MAX
from kvnode.dapr import errors, options
from kvnode.dapr.admission import Admission
from kvnode.dapr.component import unix_socket
from kvnode.dapr.component.instances import Instances, store_of, used_of
from kvnode.dapr.connect import connected
from kvnode.dapr.errors import Call, Kind, StateError
from kvnode.dapr.field_names import SIBLINGS_NAME
from kvnode.dapr.grpc import convert
from kvnode.dapr.grpc import server as rpc
from kvnode.dapr.grpc.server import Caller, Fault, Route, Service, cut, error_info, facts_of
from kvnode.dapr.metadata import CAPABILITIES
from kvnode.dapr.protos import components_pb2
from kvnode.dapr.protos.pool import POOL
from kvnode.dapr.settings import ComponentSettings
from kvnode.dapr.state import Entry, StateStore
from kvnode.util import logs

log = logging.getLogger(__name__)

STATE_STORE = "dapr.proto.components.v1.StateStore"
TRANSACTIONS = "dapr.proto.components.v1.TransactionalStateStore"
MULTI_MAX_SIZE = "dapr.proto.components.v1.TransactionalStoreMultiMaxSize"
INSTANCE_NAME = "x-component-instance"
JSON_TYPE = "application/json"
ANSWER_BYTES_MAX = 4 * 1024 * 1024
"""What a sidecar takes in one message: gRPC's default."""
TOO_LARGE = "the answer to the bulk get would exceed the 4 MiB that a sidecar takes: get this key alone"
INIT_TIMEOUT_S = 5.0
"""How long an Init without a deadline waits for the cluster; it is Dapr's own default."""

_LENGTH_BYTES = 3
"""By which the length that stands before an item may grow with it."""


def fault_of(error: StateError) -> Fault:
    """Return what a sidecar is told: the cause alone, because it puts the words of its own API before it."""
    message = cut(error.detail)
    if error.kind is Kind.ETAG_MISMATCH:
        violation = error_details_pb2.BadRequest.FieldViolation(field="etag", description=message)
        detail = error_details_pb2.BadRequest(field_violations=[violation])
        return Fault(grpc.StatusCode.FAILED_PRECONDITION, message, detail)
    kit = {"kit_error": "true", "http_code": str(error.row.status), "tag": error.code}
    info = error_info(error.reason, facts_of(error) | kit)
    return Fault(grpc.StatusCode[error.row.grpc], message, info, error.retry_after_s)


class Component:
    """The calls of a component, for all its instances.  It answers at once, of the cluster from `begin` on."""

    def __init__(self, instances: Instances) -> None:
        self._instances = instances
        self._initializing = asyncio.Lock()
        self._kv: asyncio.Future[kvclient.Kv] = asyncio.get_running_loop().create_future()
        self._stores: dict[str, StateStore] = {}

    def begin(self, kv: kvclient.Kv) -> None:
        """Serve the cluster from now on.  Raises InvalidRequest for a kept instance whose store cannot be."""
        for name, store in self._instances.all().items():
            self._stores[name] = StateStore(kv, store, has_prefixed_keys=True)
        self._kv.set_result(kv)

    def services(self, admission: Admission) -> list[grpc.GenericRpcHandler]:
        """Return the handlers of every service offered."""
        state = {
            "Init": Route(self.init),
            "Features": _always(components_pb2.FeaturesResponse(features=CAPABILITIES)),
            "Ping": _always(components_pb2.PingResponse()),
            "Get": Route(self.get, Call.GET),
            "Set": Route(self.set, Call.SAVE),
            "Delete": Route(self.delete, Call.DELETE),
            "BulkGet": Route(self.bulk_get, Call.BULK_GET),
            "BulkSet": Route(self.bulk_set, Call.SAVE),
            "BulkDelete": Route(self.bulk_delete, Call.BULK_DELETE),
        }
        transactions = {"Transact": Route(self.transact, Call.TRANSACTION)}
        sizes = {"MultiMaxSize": _always(components_pb2.MultiMaxSizeResponse(max_size=OPERATIONS_MAX))}
        return [
            Service(STATE_STORE, state, admission, fault_of),
            Service(TRANSACTIONS, transactions, admission, fault_of),
            Service(MULTI_MAX_SIZE, sizes, admission, fault_of),
        ]

    async def init(self, request: components_pb2.InitRequest, caller: Caller) -> components_pb2.InitResponse:
        """Begin or change an instance; it is kept for the next start.

        A sidecar that starts before the cluster waits here: a component that fails its Init ends the sidecar.
        """
        instance = _instance(caller)
        try:
            used = used_of(request.metadata.properties)
            described = store_of(instance, used)
            await asyncio.wait((self._kv,), timeout=INIT_TIMEOUT_S if caller.timeout_s is None else caller.timeout_s)
            if not self._kv.done():
                raise errors.not_connected()
            store = StateStore(self._kv.result(), described, has_prefixed_keys=True)
            # To its end, even if the caller goes away: what is kept and what is served must be the same.
            await asyncio.shield(asyncio.ensure_future(self._keep(instance, used, store)))
        except (ConfigError, InvalidRequest) as error:
            raise errors.malformed(f"component {instance}: {error}") from error
        except OSError as error:
            text = f"component {instance}: what it is told cannot be kept: {error.strerror}"
            raise StateError(Kind.FAILED, text) from error
        log.info("instance %r is the store %r", instance, store.settings.store)
        return components_pb2.InitResponse()

    async def _keep(self, instance: str, used: Mapping[str, str], store: StateStore) -> None:
        async with self._initializing:
            await asyncio.to_thread(self._instances.keep, instance, used)
            if (before := self._stores.get(instance)) is not None and before.settings != store.settings:
                log.warning("instance %r is now %r: sidecars that knew it otherwise follow", instance, used)
            self._stores[instance] = store

    async def get(self, request: components_pb2.GetRequest, caller: Caller) -> components_pb2.GetResponse:
        """An absent key has neither data nor ETag."""
        store = self._store(caller).in_session(options.session_of(request.metadata))
        entry = await store.with_siblings(request.metadata).get(
            request.key, convert.consistency_of(request, _unsaid(request.metadata))
        )
        metadata = convert.metadata_of(entry, store.session_token)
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
        delete = convert.delete_of(request, consistency=_unsaid(request.metadata))
        await self._store(caller).delete(delete)
        return components_pb2.DeleteResponse()

    async def bulk_get(self, request: components_pb2.BulkGetRequest, caller: Caller) -> components_pb2.BulkGetResponse:
        """Items stand in the order of the request; what could not be read or does not fit has an error in its place."""
        store = self._store(caller)
        options.check_count(len(request.items))
        reads = [
            (
                item.key,
                (convert.consistency_of(item, _unsaid(item.metadata)), item.metadata.get(SIBLINGS_NAME, "false")),
            )
            for item in request.items
        ]
        found: dict[int, Entry | StateError | None] = {}
        for how in {said for _, said in reads}:
            numbers = [number for number, (_, said) in enumerate(reads) if said == how]
            keys = [reads[number][0] for number in numbers]
            consistency, siblings = how
            asked = store.with_siblings({SIBLINGS_NAME: siblings})
            entries = await asked.get_many(keys, request.options.parallelism, consistency, caller.read.add)
            found |= zip(numbers, entries, strict=True)
        items = []
        for number, (key, _) in enumerate(reads):
            entry = found[number]
            item = components_pb2.BulkStateItem(key=key)
            if isinstance(entry, StateError):
                item.error = entry.message
            elif entry is not None:
                item.data, item.etag.value = entry.data, entry.etag
                item.metadata.update(convert.metadata_of(entry))
                item.content_type = JSON_TYPE if entry.is_json else ""
            items.append(item)
        return components_pb2.BulkGetResponse(items=_fitting(items))

    async def bulk_set(self, request: components_pb2.BulkSetRequest, caller: Caller) -> components_pb2.BulkSetResponse:
        """Each item is a write of its own."""
        store = self._store(caller)
        options.check_count(len(request.items))
        await store.save_all([_save(item, store) for item in request.items])
        return components_pb2.BulkSetResponse()

    async def bulk_delete(
        self, request: components_pb2.BulkDeleteRequest, caller: Caller
    ) -> components_pb2.BulkDeleteResponse:
        """Each item is a delete of its own."""
        options.check_count(len(request.items))
        deletes = [convert.delete_of(item, consistency=_unsaid(item.metadata)) for item in request.items]
        await self._store(caller).delete_all(deletes)
        return components_pb2.BulkDeleteResponse()

    async def transact(
        self, request: components_pb2.TransactionalStateRequest, caller: Caller
    ) -> components_pb2.TransactionalStateResponse:
        """All or nothing."""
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
        return store.within(caller.timeout_s)


def _always(answer: Message) -> Route:
    """Return the route of a call whose answer never changes."""

    async def behaviour(request: Message, caller: Caller) -> Message:
        return answer

    return Route(behaviour)


def _fitting(items: list[components_pb2.BulkStateItem]) -> list[components_pb2.BulkStateItem]:
    """Return the items, but an error in the place of those that make the answer too large.  Raises StateError."""
    marked = [components_pb2.BulkStateItem(key=item.key, error=TOO_LARGE) for item in items]
    room = ANSWER_BYTES_MAX - components_pb2.BulkGetResponse(items=marked).ByteSize()
    for number, item in enumerate(items):
        more = item.ByteSize() - marked[number].ByteSize()
        if more + _LENGTH_BYTES <= room:
            marked[number] = item
            room -= more + _LENGTH_BYTES
    if room < 0:
        raise errors.malformed(f"the names of {len(items)} keys fill the answer that a sidecar takes: ask for fewer")
    return marked


def _instance(caller: Caller) -> str:
    return caller.metadata.get(INSTANCE_NAME, "")


def _unsaid(metadata: Mapping[str, str]) -> str:
    """Return the consistency of requests that do not say: actors and workflows, known by the partition they name, rely
    on reading what they wrote."""
    return "strong" if metadata.get("partitionKey") else ""


def _save(request: components_pb2.SetRequest, store: StateStore, call: Call = Call.SAVE) -> options.Save:
    return convert.save_of(
        request, call, store.name, content_type=request.content_type, consistency=_unsaid(request.metadata)
    )


def _operation(operation: components_pb2.TransactionalStateOperation, store: StateStore) -> options.Operation:
    if operation.HasField("set"):
        return _save(operation.set, store, Call.TRANSACTION)
    return convert.delete_of(operation.delete)


async def run(settings: ComponentSettings) -> None:
    """Serve until SIGTERM or SIGINT, then drain and stop; prints one line when it serves.

    Raises ConfigError if the directory or the socket cannot be used.
    """
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)

    def announce(path: Path) -> None:
        logs.announce(f"kvnode component serves state.{path.stem} at {path}")

    await serve(settings, stopped, announce)


async def serve(settings: ComponentSettings, stopped: asyncio.Event, announce: Callable[[Path], None]) -> None:
    """Serve until `stopped` is set, then drain; `announce` is called with the socket once the cluster is served."""
    path = (settings.socket or unix_socket.default_path(os.environ)).absolute()
    with closing(Instances(settings.directory)) as instances:
        component = Component(instances)
        async with AsyncExitStack() as last, _serving(component, path, settings):
            kv = await connected(settings.seeds, settings.cluster, stopped)
            if kv is None:
                return
            last.push_async_callback(kv.close)  # after the server, whose calls need it
            component.begin(kv)
            announce(path)
            await stopped.wait()
            log.info("draining")


@asynccontextmanager
async def _serving(component: Component, path: Path, settings: ComponentSettings) -> AsyncIterator[None]:
    """Serve within the block; its end waits for calls under way."""
    unix_socket.make_way(path)
    server = rpc.server(component.services(Admission(settings.bounds)), settings.bounds)
    offered = STATE_STORE, TRANSACTIONS, MULTI_MAX_SIZE, reflection.SERVICE_NAME
    reflection.enable_server_reflection(offered, server, POOL)
    made = await _listen(server, path, settings.socket_mode)
    try:
        yield
    finally:
        unix_socket.remove(path, made)
        await server.stop(settings.drain_s)


async def _listen(server: grpc.aio.Server, path: Path, mode: int) -> unix_socket.Identity:
    """Serve at a socket that appears when it is served.  Raises ConfigError."""
    private = unix_socket.private_place(path)
    try:
        server.add_insecure_port(f"unix:{private}")
        await server.start()
        return unix_socket.publish(private, path, mode)
    except BaseException as error:
        await server.stop(None)
        if isinstance(error, RuntimeError | OSError):
            raise ConfigError(f"nothing can listen at {path}: {error}") from error
        raise
    finally:
        unix_socket.clear(private)
