"""The HTTP handlers beyond Dapr's state API: the increment, Dapr's lock API and Dapr's configuration API."""

from __future__ import annotations

import json

from google.protobuf import json_format
from google.protobuf.message import Message

from kvnode.dapr import configuration, errors, field_names, locks
from kvnode.dapr.errors import Call
from kvnode.dapr.http import responses
from kvnode.dapr.http.paths import query_pairs
from kvnode.dapr.http.request import Request
from kvnode.dapr.http.responses import NO_CONTENT, HttpResponse
from kvnode.dapr.options import Save, parse_ttl, with_operation
from kvnode.dapr.protos import runtime_pb2
from kvnode.dapr.state import StateStore

_INCREMENT_QUERY = ("min", "max", "consistency", "metadata.ttlInSeconds", "metadata.sessionToken")


async def increment(request: Request, store: StateStore, key: str) -> HttpResponse:
    """Add the integer in the request body (1 if it is empty) to the value of `key`, and respond with the new value."""
    options = request.options()
    request.check_conditions()
    for name, text in request.query.items():
        if name not in _INCREMENT_QUERY:
            raise errors.malformed(f"an increment takes only {', '.join(_INCREMENT_QUERY)}, not {name!r:.80}")
        if not text and name in ("min", "max"):
            raise errors.malformed(f"{name} is empty: give an integer, or omit it")
    body = (await request.body()).strip() or b"1"
    metadata = options.metadata
    ttl = parse_ttl(metadata, Call.SAVE, store.name, key)
    save = Save(key, body, "", options.get_concurrency(metadata), options.get_consistency(metadata), ttl)
    save = with_operation(save, {**request.query, "operation": "add"})
    if not isinstance(save.amount, int):
        raise errors.malformed("the body of an increment must be an integer, or empty to add 1")
    return responses.entry_response(await store.increment(save, save.amount))


async def try_lock(request: Request, store: StateStore, key: str) -> HttpResponse:
    """Try once to acquire a lock. The fencing token is in a response header."""
    body = await _lock_request(request, runtime_pb2.TryLockRequest())
    token = await locks.try_lock(store, body.resource_id, body.lock_owner, body.expiry_in_seconds)
    headers = [] if token is None else [(locks.TOKEN_HEADER.encode(), b"%d" % token)]
    return responses.json_response(200, {"success": token is not None}, headers)


async def unlock(request: Request, store: StateStore, key: str) -> HttpResponse:
    """Release a lock if the caller owns it."""
    body = await _lock_request(request, runtime_pb2.UnlockRequest())
    return responses.json_response(200, {"status": await locks.unlock(store, body.resource_id, body.lock_owner)})


async def get_configuration(request: Request, store: StateStore, key: str) -> HttpResponse:
    """Respond with the configuration items that the `key` query parameters name, or with all items if there are none.

    As in Dapr, the response is 204 if no item is found.
    """
    options = request.options()
    keys = [text for name, text in query_pairs(request.scope["query_string"]) if name == "key"]
    consistency = options.get_consistency(options.metadata)
    settings = await configuration.get(store, keys, consistency, request.read_reservation.add)
    request.read_reservation.release()  # The caller reserves the size of the response instead.
    items = {name: setting._asdict() for name, setting in settings.items()}
    return responses.json_response(200, items) if items else NO_CONTENT


async def _lock_request[Body: Message](request: Request, message: Body) -> Body:
    """Parse the JSON body of a lock or an unlock into the protobuf `message`, and return that message.

    As in Dapr, protobuf's JSON rules apply: `resource_id` means the same as `resourceId`, and a number may be quoted.
    """
    request.check_conditions()
    body = await request.body()
    try:
        json_format.Parse(body.decode(), message, ignore_unknown_fields=True)
        fields = dict(json.loads(body))
    except (json_format.ParseError, ValueError, TypeError) as error:
        raise errors.malformed(f"the body is not a valid {message.DESCRIPTOR.name}: {error!s:.200}") from error
    if any(value and field_names.is_condition(name) for name, value in fields.items()):
        raise errors.malformed("a lock depends only on its owner, not on an ETag: remove the ETag")
    return message
