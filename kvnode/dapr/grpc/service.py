"""The state, lock, configuration and metadata calls of Dapr's gRPC service `dapr.proto.runtime.v1.Dapr`.

A failed call has the status from `errors.TABLE` and one ErrorInfo detail. The detail's metadata field `outcome` is
"not-applied", "unknown" or "partial". Only a bulk call can be "partial", and the field `failed` then lists the failed
items. UNAVAILABLE means that the call was not applied and can be retried. DEADLINE_EXCEEDED means that the outcome is
unknown.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from urllib.parse import unquote

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from kvnode.dapr import configuration, errors, field_names, locks, options
from kvnode.dapr.admission import Admission
from kvnode.dapr.errors import Call, StateError
from kvnode.dapr.grpc import convert
from kvnode.dapr.grpc.server import Caller, Fault, Route, Service, error_info, error_metadata, make_server, truncate
from kvnode.dapr.listen import AddressError, check
from kvnode.dapr.metadata import DAPR_VERSION, GatewayMetadata
from kvnode.dapr.options import Operation
from kvnode.dapr.protos import common_pb2, runtime_pb2
from kvnode.dapr.settings import GatewaySettings
from kvnode.dapr.state import States, StateStore
from kvnode.dapr.tls import ServerCertificate
from kvnode.util.accounts import AccountCheck

SERVICE = "dapr.proto.runtime.v1.Dapr"
DRAIN_TIMEOUT_S = 10.0
"""Seconds that in-flight calls have to finish at shutdown. After that they are cancelled with an unknown outcome."""


def make_fault(error: StateError) -> Fault:
    """Convert `error` to the gRPC error that this service returns."""
    info = error_info(error.reason, error_metadata(error))
    return Fault(grpc.StatusCode[error.row.grpc], truncate(error.message), info, error.retry_after_s)


class Runtime:
    """The handlers of Dapr's runtime service. Metadata calls work immediately; state calls fail until `begin` is
    called.
    """

    def __init__(self, gateway_metadata: GatewayMetadata, stop: Callable[[], None]) -> None:
        """Create the gRPC handlers.

        `stop` is a callback that starts the gateway's shutdown. It raises StateError if remote shutdown is not allowed.
        """
        self._metadata = gateway_metadata
        self._stop = stop
        self._states: States | None = None
        self._subscriptions = configuration.Subscriptions()

    def begin(self, states: States) -> None:
        """Start serving state calls from `states`."""
        self._states = states

    def end(self) -> None:
        """End all configuration subscriptions, so that they do not delay the shutdown. Other calls are still served."""
        self._subscriptions.close()

    def routes(self) -> dict[str, Route]:
        """Return the route of each gRPC method, by method name."""
        return {
            "GetState": Route(self.get_state, Call.GET),
            "GetBulkState": Route(self.get_bulk_state, Call.BULK_GET),
            "SaveState": Route(self.save_state, Call.SAVE),
            "DeleteState": Route(self.delete_state, Call.DELETE),
            "DeleteBulkState": Route(self.delete_bulk_state, Call.BULK_DELETE),
            "ExecuteStateTransaction": Route(self.execute_state_transaction, Call.TRANSACTION),
            "QueryStateAlpha1": Route(self.query_state),
            "TryLockAlpha1": Route(self.try_lock, Call.LOCK),
            "UnlockAlpha1": Route(self.unlock, Call.UNLOCK),
            "GetConfiguration": Route(self.get_configuration, Call.GET_CONFIGURATION),
            "GetConfigurationAlpha1": Route(self.get_configuration, Call.GET_CONFIGURATION),
            "SubscribeConfiguration": Route(self.subscribe_configuration, Call.SUBSCRIBE),
            "SubscribeConfigurationAlpha1": Route(self.subscribe_configuration, Call.SUBSCRIBE),
            "UnsubscribeConfiguration": Route(self.unsubscribe_configuration, Call.SUBSCRIBE),
            "UnsubscribeConfigurationAlpha1": Route(self.unsubscribe_configuration, Call.SUBSCRIBE),
            "GetMetadata": Route(self.get_metadata),
            "SetMetadata": Route(self.set_metadata),
            "Shutdown": Route(self.shutdown),
        }

    async def get_state(self, request: runtime_pb2.GetStateRequest, caller: Caller) -> runtime_pb2.GetStateResponse:
        """Read one key. The response for a missing key has neither data nor an ETag."""
        store = self._store(request.store_name, caller).in_session(options.get_session_token(request.metadata))
        entry = await store.with_siblings(request.metadata).get(request.key, convert.parse_consistency(request))
        metadata = convert.make_metadata(entry, store.session_token)
        if entry is None:
            return runtime_pb2.GetStateResponse(metadata=metadata)
        return runtime_pb2.GetStateResponse(data=entry.data, etag=entry.etag, metadata=metadata)

    async def get_bulk_state(
        self, request: runtime_pb2.GetBulkStateRequest, caller: Caller
    ) -> runtime_pb2.GetBulkStateResponse:
        """Read several keys, in request order. An item that cannot be read carries an error instead of data."""
        store = self._store(request.store_name, caller).with_siblings(request.metadata)
        consistency = options.parse_consistency(options.metadata_consistency(convert.get_metadata(request)))
        found = await store.get_many(request.keys, request.parallelism, consistency, caller.read_reservation.add)
        items = []
        for key, entry in zip(request.keys, found, strict=True):
            item = runtime_pb2.BulkStateItem(key=key)
            if isinstance(entry, StateError):
                item.error = entry.message
            elif entry is not None:
                item.data = entry.data
                item.etag = entry.etag
                item.metadata.update(convert.make_metadata(entry))
            items.append(item)
        return runtime_pb2.GetBulkStateResponse(items=items)

    async def save_state(self, request: runtime_pb2.SaveStateRequest, caller: Caller) -> Empty:
        """Write each item independently. If any item is malformed, the call fails before anything is written."""
        store = self._store(request.store_name, caller)
        options.check_count(len(request.states))
        await store.save_all([convert.parse_save(item, Call.SAVE, store.name) for item in request.states])
        return Empty()

    async def delete_state(self, request: runtime_pb2.DeleteStateRequest, caller: Caller) -> Empty:
        """Delete one key."""
        store = self._store(request.store_name, caller)
        await store.delete(convert.parse_delete(request))
        return Empty()

    async def delete_bulk_state(self, request: runtime_pb2.DeleteBulkStateRequest, caller: Caller) -> Empty:
        """Delete several keys independently. The call is not atomic."""
        store = self._store(request.store_name, caller)
        options.check_count(len(request.states))
        await store.delete_all([convert.parse_delete(item) for item in request.states])
        return Empty()

    async def execute_state_transaction(
        self, request: runtime_pb2.ExecuteStateTransactionRequest, caller: Caller
    ) -> Empty:
        """Apply several operations atomically."""
        store = self._store(request.storeName, caller)
        options.check_count(len(request.operations))
        field_names.check(field_names.TRANSACTION_METADATA, request.metadata)
        operations = [_operation(operation, store) for operation in request.operations]
        await store.transact(operations)
        return Empty()

    async def query_state(self, request: runtime_pb2.QueryStateRequest, caller: Caller) -> Message:
        """Fail the call, because queries are not supported."""
        raise errors.no_query(self._store(request.store_name, caller).name)

    async def try_lock(self, request: runtime_pb2.TryLockRequest, caller: Caller) -> runtime_pb2.TryLockResponse:
        """Try once to acquire a lock. The fencing token is in a response header."""
        store = self._store(request.store_name, caller, Call.LOCK)
        token = await locks.try_lock(store, request.resource_id, request.lock_owner, request.expiry_in_seconds)
        if token is not None:
            with contextlib.suppress(grpc.aio.BaseError):  # The caller has gone.
                await caller.context.send_initial_metadata(((locks.TOKEN_HEADER, str(token)),))
        return runtime_pb2.TryLockResponse(success=token is not None)

    async def unlock(self, request: runtime_pb2.UnlockRequest, caller: Caller) -> runtime_pb2.UnlockResponse:
        """Release a lock if the caller owns it."""
        store = self._store(request.store_name, caller, Call.UNLOCK)
        status = await locks.unlock(store, request.resource_id, request.lock_owner)
        return runtime_pb2.UnlockResponse(status=status.name)

    async def get_configuration(
        self, request: runtime_pb2.GetConfigurationRequest, caller: Caller
    ) -> runtime_pb2.GetConfigurationResponse:
        """Read the named keys, or all keys, as text."""
        store = self._store(request.store_name, caller, Call.GET_CONFIGURATION)
        consistency = options.parse_consistency(convert.get_metadata(request).get("consistency"))
        settings = await configuration.get(store, request.keys, consistency, caller.read_reservation.add)
        return runtime_pb2.GetConfigurationResponse(items=_items(settings))

    async def subscribe_configuration(
        self, request: runtime_pb2.SubscribeConfigurationRequest, caller: Caller
    ) -> Empty:
        """Stream the subscription's id, and then each change of the named keys or of all keys."""

        async def send(identifier: str, settings: Mapping[str, configuration.Setting]) -> None:
            response = runtime_pb2.SubscribeConfigurationResponse(id=identifier, items=_items(settings))
            with contextlib.suppress(grpc.aio.BaseError):  # The caller has gone, and gRPC cancels this call.
                await caller.context.write(response.SerializeToString())

        await self._subscriptions.serve(self._store(request.store_name, caller, Call.SUBSCRIBE), request.keys, send)
        return Empty()

    async def unsubscribe_configuration(
        self, request: runtime_pb2.UnsubscribeConfigurationRequest, caller: Caller
    ) -> runtime_pb2.UnsubscribeConfigurationResponse:
        """End a subscription of this gateway."""
        if self._subscriptions.end(self._store(request.store_name, caller, Call.SUBSCRIBE).name, request.id):
            return runtime_pb2.UnsubscribeConfigurationResponse(ok=True)
        message = f"the subscription {request.id!r:.80} does not exist at this gateway"
        return runtime_pb2.UnsubscribeConfigurationResponse(ok=False, message=message)

    async def get_metadata(
        self, request: runtime_pb2.GetMetadataRequest, caller: Caller
    ) -> runtime_pb2.GetMetadataResponse:
        """Return the app id, the served stores, the attributes and the runtime version."""
        return runtime_pb2.GetMetadataResponse(
            id=self._metadata.app_id,
            registered_components=[
                runtime_pb2.RegisteredComponents(**component) for component in self._metadata.components
            ],
            extended_metadata=self._metadata.attributes,
            runtime_version=DAPR_VERSION,
            actor_runtime=runtime_pb2.ActorRuntime(runtime_status=runtime_pb2.ActorRuntime.DISABLED),
        )

    async def set_metadata(self, request: runtime_pb2.SetMetadataRequest, caller: Caller) -> Empty:
        """Set an attribute that GetMetadata returns until the gateway stops."""
        self._metadata.set(request.key, request.value)
        return Empty()

    async def shutdown(self, request: runtime_pb2.ShutdownRequest, caller: Caller) -> Empty:
        """Start the gateway's shutdown. The call fails if the gateway does not allow remote shutdown."""
        self._stop()
        return Empty()

    def _store(self, name: str, caller: Caller, call: Call | None = None) -> StateStore:
        if self._states is None:
            raise errors.not_connected()
        return self._states.store(name, call).within(caller.timeout_s)


def _items(settings: Mapping[str, configuration.Setting]) -> dict[str, common_pb2.ConfigurationItem]:
    return {key: common_pb2.ConfigurationItem(**setting._asdict()) for key, setting in settings.items()}


def _operation(operation: runtime_pb2.TransactionalStateOperation, store: StateStore) -> Operation:
    if operation.operationType == "upsert":
        return convert.parse_save(operation.request, Call.TRANSACTION, store.name)
    if operation.operationType == "delete":
        return convert.parse_delete(operation.request)
    raise errors.unknown_operation(operation.operationType)


def _account_refusal(accounts: AccountCheck, host: str, port: int, peer: str) -> Awaitable[str]:
    """Check the account of a caller of `host` and `port`. gRPC gives `peer` in the form "ipv4:127.0.0.1:50000"."""
    caller_host, _, caller_port = unquote(peer).partition(":")[2].rpartition(":")
    if host.lower() == "localhost":  # gRPC listens on both addresses, and does not say which one was called
        host = "::1" if peer.startswith("ipv6:") else "127.0.0.1"
    return accounts.refusal((caller_host.strip("[]"), int(caller_port)), (host, port))


@contextlib.asynccontextmanager
async def serving(
    runtime: Runtime, settings: GatewaySettings, admission: Admission, certificate: ServerCertificate | None = None
) -> AsyncIterator[str]:
    """A context manager that runs the gRPC server and yields its address. On exit, it waits for in-flight calls.

    `admission` is shared with the other servers of the process. Raises AddressError if the address is unavailable.
    """
    server = make_server([], settings.bounds)
    # Check first, because the gRPC library writes its own log lines when a bind fails.
    check(settings.host, settings.grpc_port, "grpc_port")
    host = f"[{settings.host}]" if ":" in settings.host else settings.host
    address = f"{host}:{settings.grpc_port}"
    try:
        port = (
            server.add_secure_port(address, certificate.for_grpc())
            if certificate
            else server.add_insecure_port(address)
        )
    except RuntimeError as error:
        reason = f"cannot listen on {address}; choose another grpc_port"
        raise AddressError(reason) from error
    accounts = settings.accounts
    service = Service(
        runtime_pb2.DESCRIPTOR,
        SERVICE,
        runtime.routes(),
        admission,
        make_fault,
        token=settings.token,
        account_refusal=partial(_account_refusal, accounts, settings.host, port) if accounts else None,
        unimplemented_message=errors.NOT_SERVED,
    )
    server.add_generic_rpc_handlers((service,))
    try:
        await server.start()
        yield f"{host}:{port}"
    finally:
        await server.stop(DRAIN_TIMEOUT_S)
