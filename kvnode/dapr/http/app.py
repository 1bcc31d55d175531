"""Dapr's state, lock and configuration APIs over HTTP, as one ASGI application.

An unknown path gets the error that Dapr's service invocation returns when there is no application to call. Paths
outside the API are passed to the `pages` application.

The request path is kept short for speed: one coroutine runs from the server to the cluster, without middleware or
Starlette's request and response objects. Routing uses the percent-encoded `raw_path`, as Dapr does.
"""

from __future__ import annotations

import base64
import hmac
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from starlette.types import ASGIApp, Receive, Scope, Send

from kvclient import InvalidRequest
from kvclient.internal import folders
from kvnode.dapr import errors
from kvnode.dapr.admission import RESPONSE_BYTES_UNCOUNTED, Admission
from kvnode.dapr.errors import Call, StateError
from kvnode.dapr.field_names import SESSION_NAME
from kvnode.dapr.http import bodies, extra_routes, responses
from kvnode.dapr.http.bodies import StateItem
from kvnode.dapr.http.health import QuorumHealth
from kvnode.dapr.http.origin_check import OriginCheck
from kvnode.dapr.http.paths import decode_segment, parse_query, split_path
from kvnode.dapr.http.request import (
    CONNECTION,
    MISPLACED_HEADERS,
    NO_OPTIONS,
    ClientGone,
    Connection,
    Request,
    TooLarge,
    proxy_header,
)
from kvnode.dapr.http.responses import NO_CONTENT, HttpResponse
from kvnode.dapr.metadata import GatewayMetadata
from kvnode.dapr.options import Delete, Operation, RequestOptions, Save, get_session_token, parse_ttl, with_operation
from kvnode.dapr.settings import GatewaySettings
from kvnode.dapr.state import PAGE_LIMIT, States, StateStore
from kvnode.util import current_request

BINARY = b"application/octet-stream"
_NOT_SERVING = "the gateway is starting or shutting down"
_HEADERS = frozenset({
    b"content-length", b"transfer-encoding", b"content-type", b"if-match", b"if-none-match", b"consistency",
    b"concurrency", b"cache-control", b"dapr-api-token", b"host", b"origin", b"sec-fetch-site", b"sec-fetch-mode",
    b"sec-fetch-dest", b"authorization", b"if-unmodified-since",
}) | MISPLACED_HEADERS  # fmt: skip
_SESSION = f"metadata.{SESSION_NAME}".lower().encode()
_WRITES = frozenset({"POST", "PUT"})
_SIDECAR_APIS = frozenset({
    "actors", "bindings", "conversation", "crypto", "invoke", "jobs", "publish", "secrets", "subtlecrypto", "workflows",
})  # fmt: skip
NO_ROUTE = responses.plain_error_response(
    404,
    "ERR_DIRECT_INVOKE",
    "failed getting app id either from the URL path or the header dapr-app-id",
)

_log = logging.getLogger("kvnode.dapr")


class _Route(NamedTuple):
    """The handler of one HTTP endpoint, with the Dapr API operation (`call`) that determines the default error code."""

    handler: Callable[[Request, StateStore, str], Awaitable[HttpResponse]]
    call: Call | None


class Api:
    """The gateway's ASGI application.

    State requests fail until `begin` is called. The gateway reports itself healthy from then until `end` is called.
    """

    def __init__(
        self,
        settings: GatewaySettings,
        gateway_metadata: GatewayMetadata,
        stop: Callable[[], None],
        pages: ASGIApp,
        admission: Admission,
    ) -> None:
        """Create the application.

        Args:
            settings: The gateway's settings.
            gateway_metadata: The data served by the metadata API.
            stop: Starts the gateway's shutdown, or raises StateError if requests may not do that.
            pages: Serves the paths outside the API, such as `/docs`.
            admission: The limits shared with the other servers of the process.
        """
        self._admission = admission
        self._metadata = gateway_metadata
        self._stop = stop
        self._pages = pages
        self._origin_check = OriginCheck(settings.host, settings.allowed_hosts, is_local=settings.is_local)
        self._token = settings.token.encode()
        self._accounts = settings.accounts
        self._expects_proxy = bool(settings.allowed_hosts)
        self._states: States | None = None
        self._quorums: QuorumHealth | None = None
        save = _Route(self._save, Call.SAVE)
        self._save_bytes_route = _Route(self._save_bytes, Call.SAVE)
        self._query_route = _Route(self._query, None)
        self._increment_route = _Route(extra_routes.increment, Call.SAVE)
        self._configuration_route = _Route(extra_routes.get_configuration, Call.GET_CONFIGURATION)
        self._lock_routes = {
            "lock": _Route(extra_routes.try_lock, Call.LOCK),
            "unlock": _Route(extra_routes.unlock, Call.UNLOCK),
        }
        self._store_routes = {"POST": save, "PUT": save, "GET": _Route(self._list, Call.LIST)}
        self._key_routes = {"GET": _Route(self._get, Call.GET), "DELETE": _Route(self._delete, Call.DELETE)}
        self._bulk_routes = {
            "bulk": _Route(self._bulk_get, Call.BULK_GET),
            "transaction": _Route(self._transact, Call.TRANSACTION),
        }

    def begin(self, states: States, quorums: QuorumHealth) -> None:
        """Start serving state requests from `states`, and start answering health checks through `quorums`."""
        self._states = states
        self._quorums = quorums

    def end(self) -> None:
        """Start failing health checks, so that load balancers stop sending traffic. Requests are still served."""
        self._quorums = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request."""
        if scope["type"] != "http":
            raise NotImplementedError(f"the gateway supports only HTTP, not {scope['type']}")
        parts = split_path(scope["raw_path"].decode("latin-1"))
        if not (parts and parts[0].startswith("v1.0")):
            headers = _parse_headers(scope)
            if reason := await self._why_refused(scope, headers):
                await _send(responses.error_response(errors.refused_caller(reason)), send)
            elif not self._is_token(headers.get(b"dapr-api-token") or _basic_auth_password(headers)):
                await _send(_unauthorized(), send)
            else:
                await self._pages(scope, receive, send)
            return
        request = Request(scope, receive, self._admission)
        try:
            response = await self._handle(request, parts)
            if response is not None:
                await _send(response, send)
        finally:
            request.reservation.release()
            request.read_reservation.release()

    async def _handle(self, request: Request, parts: list[str]) -> HttpResponse | None:
        """Handle the request and convert any exception to an error response. Return None if the client has
        disconnected.
        """
        try:
            response = await self._dispatch(request, parts)
            if len(response.body) > RESPONSE_BYTES_UNCOUNTED and response.status == 200:
                request.reservation.add(len(response.body), request.call)
            return response
        except StateError as error:
            return responses.error_response(error)
        except TooLarge:
            # Keep the connection open and let the server discard the rest of the body. A client that is disconnected
            # while sending would not see the response.
            text = (
                f"the request body exceeds the limit of {self._admission.bounds.body_bytes_max} bytes: send less data"
            )
            return responses.error_response(errors.malformed(text))
        except ClientGone:
            return None
        except Exception:
            method = request.scope["method"]
            path = request.scope["raw_path"]
            _log.exception("internal error while handling a request: %s %.200r", method, path)
            return _internal_error()

    async def _dispatch(self, request: Request, parts: list[str]) -> HttpResponse:
        request.headers = headers = _parse_headers(request.scope)
        is_health = parts[1:2] == ["healthz"]
        if not is_health and (reason := await self._why_refused(request.scope, headers)):
            raise errors.refused_caller(reason)
        if not is_health and not self._is_token(headers.get(b"dapr-api-token", b"")):
            return responses.text_response(401, "invalid api token")
        method: str = request.scope["method"]
        route = self._route(method, parts, headers)
        request.query = parse_query(request.scope["query_string"])
        if is_health:
            return await self._handle_without_store(method, parts, request)
        request.call = route.call if route else None
        request.reservation.admit(0, request.call)
        if route is None:
            return await self._handle_without_store(method, parts, request)
        if method not in _WRITES and (b"content-length" in headers or b"transfer-encoding" in headers):
            request.item = bodies.parse_lone_item(await request.body(), route.call)
        if self._states is None:
            raise errors.not_connected(route.call)
        store = self._states.store(decode_segment(parts[2]), route.call)
        if request.query or request.item:
            options = request.options()
            store = store.in_session(get_session_token(options.metadata, options.consistency))
            store = store.with_siblings(options.metadata)
        current_request.begin(f"{method} /{parts[0]}/{parts[1]}", request.scope.get("client"))
        response = await route.handler(request, store, decode_segment(parts[3]) if len(parts) > 3 else "")
        token = store.session_token
        return response._replace(headers=[*response.headers, (_SESSION, token.encode())]) if token else response

    async def _why_refused(self, scope: Scope, headers: Mapping[bytes, bytes]) -> str:
        """Return an error message if the request comes from another site's page, account or proxy, or else ""."""
        reason = self._origin_check.rejection_reason(scope["method"], headers)
        if reason or self._accounts is None:
            return reason
        connection: Connection = scope[CONNECTION]
        if connection.refusal is None:
            # A proxy connects as the gateway's own account or as root, whoever its visitor is (S17).
            if not self._expects_proxy and (header := proxy_header(scope)):
                return (
                    f"the request has passed through a proxy (header {header!r:.80}), and the gateway has no token:"
                    " start it with DAPR_API_TOKEN, or, if the proxy authenticates its visitors, add the proxy's host"
                    " to [gateway] allowed_hosts in cluster.toml"
                )
            connection.refusal = self._accounts.refusal(scope["client"], scope["server"])
        return await connection.refusal

    def _is_token(self, token: bytes) -> bool:
        return not self._token or hmac.compare_digest(token, self._token)

    def _route(self, method: str, parts: list[str], headers: Mapping[bytes, bytes]) -> _Route | None:
        """Return the handler for `method` and the path segments `parts`, or None if they name no store operation."""
        match parts:
            case ["v1.0", "state", _]:
                return self._store_routes.get(method)
            case ["v1.0", "state", _, _] if method not in _WRITES:
                return self._key_routes.get(method)
            case ["v1.0", "state", _, segment]:
                is_binary = headers.get(b"content-type", b"").partition(b";")[0].strip().lower() == BINARY
                if segment not in self._bulk_routes:
                    return self._save_bytes_route if is_binary else None
                # Ambiguous: a value for a key with this name, or a bulk call with a generic content type.
                if is_binary:
                    raise errors.malformed(
                        f"/{segment} expects JSON; to write bytes to this key, percent-encode its first letter"
                    )
                return self._bulk_routes[segment]
            case ["v1.0-alpha1", "state", _, "query"] if method in _WRITES:
                return self._query_route
            case ["v1.0", "state", _, _, "incr"] if method == "POST":
                return self._increment_route
            case ["v1.0-alpha1", "lock" | "unlock" as action, _] if method == "POST":
                return self._lock_routes[action]
            case ["v1.0" | "v1.0-alpha1", "configuration", _] if method == "GET":
                return self._configuration_route
        return None

    # -- state

    async def _get(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        options = request.options()
        return responses.entry_response(
            await store.get(key, options.get_consistency(options.metadata), request.max_age_s())
        )

    async def _bulk_get(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        options = request.options()
        bulk = bodies.parse_bulk_get(await request.body())
        consistency = options.get_consistency(options.merge_metadata(bulk.metadata))
        entries = await store.with_siblings(bulk.metadata).get_many(
            bulk.keys, bulk.parallelism, consistency, request.read_reservation.add
        )
        response = responses.bulk_get_response(bulk.keys, entries)
        request.read_reservation.release()  # `_handle` reserves the size of the response instead.
        return response

    async def _list(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        query = request.query
        options = request.options()
        if consistency := options.get_consistency(options.metadata):
            store = store.with_consistency(consistency)
        limit = query.get("page_limit", "")
        if limit and not (limit.isascii() and limit.isdecimal() and len(limit) < 10):
            raise errors.malformed(f"page_limit must be a positive integer, not {limit!r:.80}")
        number = int(limit) if limit else PAGE_LIMIT
        if (reverse := query.get("reverse", "false")) not in ("true", "false"):
            raise errors.malformed(f"reverse must be true or false, not {reverse!r:.80}")
        prefix, match, separator = (query.get(name, "") for name in ("prefix", "match", "separator"))
        if match and separator:
            raise errors.malformed("match selects keys, and separator groups them into folders: give only one of them")
        try:
            folder_of = folders.split_at(prefix, separator) if separator else None
        except InvalidRequest as error:
            raise errors.malformed(str(error)) from error
        keys, token = await store.keys(
            prefix, number, query.get("page_token", ""), folder_of,
            match=match, after=query.get("after", ""), before=query.get("before", ""), reverse=reverse == "true",
        )  # fmt: skip
        page = {"keys": keys, "next_page_token": token}
        if folder_of:
            page["keys"] = [key for key in keys if not folder_of(key)]
            page["folders"] = list(filter(folder_of, keys))
        return responses.json_response(200, page)

    async def _save(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        options = request.options()
        request.check_conditions()
        saves = [_make_save(item, options, store.name, Call.SAVE) for item in bodies.parse_items(await request.body())]
        etag = await store.save_all(saves)
        return responses.etag_response(etag) if etag else NO_CONTENT

    async def _save_bytes(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        options = request.options()
        request.check_conditions(may_match=True)
        item = StateItem(key, await request.body(), request.etag())
        return responses.etag_response(await store.save(_make_save(item, options, store.name, Call.SAVE)))

    async def _delete(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        options = request.options()
        metadata = options.metadata
        request.check_conditions(may_match=True)
        if request.item and request.item.key not in ("", key):
            raise errors.malformed(f"the body names the key {request.item.key!r:.80}, but the path names {key!r:.80}")
        if request.query.get("match") or request.query.get("prefix"):
            raise errors.malformed("a delete takes one key, not a prefix or a pattern: list the keys, and delete each")
        etag = request.etag()
        concurrency = options.get_concurrency(metadata)
        await store.delete(Delete(key, etag, concurrency, options.get_consistency(metadata)))
        return NO_CONTENT

    async def _transact(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        options = request.options()
        request.check_conditions()
        steps = bodies.parse_transaction(await request.body())
        await store.transact([_make_operation(step, options, store.name) for step in steps])
        return NO_CONTENT

    async def _query(self, request: Request, store: StateStore, key: str) -> HttpResponse:
        raise errors.no_query(store.name)

    # -- health, metadata and shutdown

    async def _handle_without_store(self, method: str, parts: list[str], request: Request) -> HttpResponse:
        if reason := _why_not_served(parts):
            return responses.plain_error_response(404, "ERR_DIRECT_INVOKE", reason)
        if parts[:1] != ["v1.0"]:
            return NO_ROUTE
        match method, parts[1:]:
            case "GET", ["healthz"]:
                return self._health(request)
            case "GET", ["healthz", "outbound"]:
                return self._outbound()
            case "GET", ["healthz", "quorum"]:
                return await self._quorum()
            case "GET", ["metadata"]:
                return responses.json_response(200, self._metadata.to_json())
            case "PUT", ["metadata", name]:
                request.check_conditions()
                self._metadata.set(decode_segment(name), _utf8(await request.body()))
                return NO_CONTENT
            case "POST", ["shutdown"]:
                self._stop()
                return NO_CONTENT
        return NO_ROUTE

    def _health(self, request: Request) -> HttpResponse:
        if self._quorums is None:
            return responses.plain_error_response(500, "ERR_HEALTH_NOT_READY", "dapr is not ready")
        if request.query.get("appid", self._metadata.app_id) != self._metadata.app_id:
            return responses.plain_error_response(500, "ERR_HEALTH_APPID_NOT_MATCH", "dapr app-id does not match")
        return NO_CONTENT

    def _outbound(self) -> HttpResponse:
        """Handle Dapr's health check `healthz/outbound`, which succeeds even if the cluster has no quorum.

        Every new SDK client waits for this check, including clients whose eventual reads need no quorum.
        """
        if self._quorums is None:
            text = f"dapr outbound is not ready: {_NOT_SERVING}"
            return responses.plain_error_response(500, "ERR_OUTBOUND_HEALTH_NOT_READY", text)
        return NO_CONTENT

    async def _quorum(self) -> HttpResponse:
        problem = _NOT_SERVING if self._quorums is None else await self._quorums.check()
        if problem:
            return responses.plain_error_response(500, "ERR_HEALTH_NOT_READY", problem)
        return NO_CONTENT


def _why_not_served(parts: list[str]) -> str:
    """Return an error message if the path `parts` belongs to a Dapr API that the gateway does not serve, or else ""."""
    match parts:
        case [_, "configuration", _, *_, "subscribe" | "unsubscribe"]:
            return "configuration subscriptions are not served over HTTP: subscribe over gRPC, or repeat the get"
        case [_, api, *_] if api in _SIDECAR_APIS:
            return f"the {api} API is not served: {errors.NOT_SERVED}"
    return ""


def _parse_headers(scope: Scope) -> dict[bytes, bytes]:
    """Return the request headers that the gateway uses. If a header is repeated, the first value wins."""
    return {name: text for name, text in reversed(scope["headers"]) if name in _HEADERS}


def _basic_auth_password(headers: Mapping[bytes, bytes]) -> bytes:
    """Return the password from HTTP Basic authentication, which is the only way for a browser to send the token."""
    scheme, _, encoded = headers.get(b"authorization", b"").partition(b" ")
    try:
        return base64.b64decode(encoded).partition(b":")[2] if scheme.lower() == b"basic" else b""
    except ValueError:
        return b""


def _unauthorized() -> HttpResponse:
    response = responses.text_response(
        401, "invalid api token: send it in the dapr-api-token header, or as the Basic auth password with any user name"
    )
    return response._replace(
        headers=[*response.headers, (b"www-authenticate", b'Basic realm="kvnode", charset="UTF-8"')]
    )


async def _send(response: HttpResponse, send: Send) -> None:
    await send({"type": "http.response.start", "status": response.status, "headers": response.headers})
    await send({"type": "http.response.body", "body": response.body})


def _make_save(item: StateItem, options: RequestOptions, store: str, call: Call) -> Save:
    key, value, etag, metadata, concurrency, consistency = item
    if options is NO_OPTIONS and not metadata and not concurrency and not consistency:
        return Save(key, value, etag)
    metadata = options.merge_metadata(metadata)
    save = Save(
        key,
        value,
        etag,
        options.get_concurrency(metadata, concurrency),
        options.get_consistency(metadata, consistency),
        parse_ttl(metadata, call, store, key),
    )
    return with_operation(save, metadata)


def _make_operation(step: bodies.Step, options: RequestOptions, store: str) -> Operation:
    save = _make_save(step.request, options, store, Call.TRANSACTION)
    if step.operation == "upsert":
        return save
    if step.operation == "delete":
        return Delete(save.key, save.etag, save.concurrency, save.consistency)
    raise errors.unknown_operation(step.operation)


def _utf8(body: bytes) -> str:
    try:
        return body.decode()
    except UnicodeDecodeError as error:
        raise errors.malformed(f"the body is not UTF-8: {error}") from error


def _internal_error() -> HttpResponse:
    text = "internal error (see the gateway's log); a write may or may not have been applied"
    return responses.plain_error_response(500, "ERR_INTERNAL", text, [(b"x-outcome", b"unknown")])
