"""The OpenAPI document of the HTTP API, used by Swagger UI, external tools and the fuzz tests.

The API is implemented in `app`. The fuzz tests check that its responses conform to this document.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvnode import __version__
from kvnode.dapr.locks import TOKEN_HEADER
from kvnode.dapr.state import PAGE_LIMIT, PAGE_LIMIT_MAX

Json = dict[str, Any]
_METADATA: Json = {"type": "object", "additionalProperties": {"type": "string"}}
_KEY: Json = {"type": "string", "minLength": 1, "maxLength": 1024, "pattern": r"^[^|]+$"}
_PAGE: Json = {
    "type": "object",
    "required": ["keys", "next_page_token"],
    "properties": {
        "keys": {"type": "array", "items": {"type": "string"}},
        "folders": {"type": "array", "items": {"type": "string"}, "description": "Present if `separator` is given"},
        "next_page_token": {"type": "string"},
    },
}

_SCHEMAS: Json = {
    "Error": {
        "type": "object",
        "required": ["errorCode", "message"],
        "properties": {
            "errorCode": {"type": "string", "example": "ERR_STATE_SAVE"},
            "message": {"type": "string"},
            "details": {"type": "array", "items": {"type": "object"}},
            "items": {"type": "array", "items": {"$ref": "#/components/schemas/ItemOutcome"}},
        },
    },
    "ItemOutcome": {
        "description": "The outcome of one item of a bulk call.",
        "type": "object",
        "required": ["key", "outcome"],
        "properties": {
            "key": {"type": "string"},
            "outcome": {"type": "string", "enum": ["applied", "not-applied", "unknown"]},
            "errorCode": {"type": "string"},
            "message": {"type": "string"},
        },
    },
    "Options": {
        "type": "object",
        "properties": {
            "concurrency": {"type": "string", "enum": ["first-write", "last-write"]},
            "consistency": {"type": "string", "enum": ["eventual", "quorum", "session", "strong"]},
        },
    },
    "SaveItem": {
        "type": "object",
        "required": ["key"],
        "properties": {
            "key": _KEY,
            "value": {"description": "Any JSON value. Its text is stored unchanged."},
            "etag": {"type": "string", "nullable": True, "description": "Write only if this is the current ETag."},
            "metadata": {
                **_METADATA,
                "description": "Options for this item. `ttlInSeconds` sets the time to live. With `operation` set to "
                "`add`, the value is added to the current integer, and `min` and `max` bound the sum.",
                "example": {"ttlInSeconds": "60"},
            },
            "options": {"$ref": "#/components/schemas/Options"},
        },
    },
    "Operation": {
        "type": "object",
        "required": ["operation", "request"],
        "properties": {
            "operation": {"type": "string", "enum": ["upsert", "delete"]},
            "request": {"$ref": "#/components/schemas/SaveItem"},
        },
    },
    "BulkItem": {
        "type": "object",
        "required": ["key"],
        "properties": {
            "key": {"type": "string"},
            "data": {},
            "etag": {"type": "string"},
            "metadata": _METADATA,
            "error": {"type": "string"},
        },
    },
}


def document(stores: Iterable[str] = (), *, has_token: bool = False) -> Json:
    """Return the OpenAPI document for a gateway that serves `stores`. It uses version 3.0, which all tools support."""
    names: Json = {"enum": served} if (served := list(stores)) else {"minLength": 1}
    store = _parameter("path", "store", {"type": "string", **names})
    spec: Json = {
        "openapi": "3.0.3",
        "info": {
            "title": "kvnode: Dapr's state, lock and configuration APIs",
            "version": __version__,
            "description": (
                "Dapr's HTTP API, served from a kvnode cluster. The `consistency` and `concurrency` options are"
                " either honoured or rejected, never ignored. The `x-outcome` header of a failed write reports whether"
                " it was applied: `not-applied`, `unknown` (see the status 504) or `partial` (see `items`). Any"
                " request can also fail with 400 (malformed HTTP), 403 (another account, or a cross-site request from a"
                " browser), 408 (sent too slowly), 431 (headers too large) or 503 (overloaded). Such a request has no"
                " effect."
            ),
        },
        "paths": _state_paths(store) | _lock_paths(store) | _configuration_paths(store) | _other_paths(),
        "components": {"schemas": _SCHEMAS},
    }
    if has_token:
        scheme = {"type": "apiKey", "in": "header", "name": "dapr-api-token"}
        spec["components"]["securitySchemes"] = {"token": scheme}
        spec["security"] = [{"token": []}]
        refused = {"description": "The token is missing or wrong", "content": {"text/plain": {}}}
        for path, operations in spec["paths"].items():
            for operation in (operations[method] for method in operations.keys() & {"get", "put", "post", "delete"}):
                if path.startswith("/v1.0/healthz"):
                    operation["security"] = []
                else:
                    operation["responses"]["401"] = refused
    return spec


def _state_paths(store: Json) -> Json:
    key = _parameter("path", "key", _KEY)
    consistency = _parameter(
        "query", "consistency", {"type": "string", "enum": ["eventual", "quorum", "session", "strong"]}
    )
    concurrency = _parameter("query", "concurrency", {"type": "string", "enum": ["first-write", "last-write"]})
    ttl = _parameter("query", "metadata.ttlInSeconds", {"type": "string", "pattern": "^(-1|[0-9]{1,9})?$"})
    session = _parameter("query", "metadata.sessionToken", {"type": "string", "maxLength": 2500})
    siblings = _parameter("query", "metadata.siblings", {"type": "string", "enum": ["true", "false"]})
    if_match = _parameter("header", "If-Match", {"type": "string", "pattern": "^[!-~]*$"})
    save = _operation(
        "Save one or more values", [session, ttl], {204: "The values were saved"}, 400, 409, 500, 503, 504
    )
    save["requestBody"] = _body({"type": "array", "items": _ref("SaveItem")})
    save["responses"]["204"]["headers"] = _headers("ETag", "The new ETag, if the request had one item")
    page = [
        _parameter("query", "prefix", {"type": "string"}),
        _parameter("query", "match", {"type": "string", "description": "A Redis pattern for the whole key"}),
        _parameter("query", "separator", {"type": "string", "description": "Group keys into folders that end with it"}),
        _parameter("query", "after", {"type": "string", "description": "List only keys greater than this one"}),
        _parameter("query", "before", {"type": "string", "description": "List only keys less than this one"}),
        _parameter("query", "reverse", {"type": "boolean", "default": False}),
        _parameter(
            "query", "page_limit", {"type": "integer", "minimum": 1, "maximum": PAGE_LIMIT_MAX, "default": PAGE_LIMIT}
        ),
        _parameter("query", "page_token", {"type": "string", "description": "The previous page's `next_page_token`"}),
    ]
    listing = _operation("List keys", [*page, consistency], {}, 400, 500, 503)
    listing["responses"]["200"] = _json_response("A page of keys", _PAGE)
    get = _operation("Get a value", [consistency, session, siblings], {204: "The key does not exist"}, 400, 500, 503)
    get["responses"]["200"] = {
        "description": "The value",
        "content": {"application/json": {}, "application/octet-stream": {}},
        "headers": _headers("ETag", "The value's ETag") | _headers("metadata.ttlExpireTime", "The expiry time, if any"),
    }
    delete = _operation(
        "Delete a key",
        [consistency, session, concurrency, if_match],
        {204: "The key was deleted or did not exist"},
        400,
        409,
        500,
        503,
        504,
    )
    parameters = [consistency, session, concurrency, ttl, if_match]
    save_bytes = _operation(
        "Save a binary value", parameters, {204: "The value was saved"}, 400, 404, 409, 500, 503, 504
    )
    save_bytes["requestBody"] = {"required": True, "content": {"application/octet-stream": {}}}
    save_bytes["responses"]["204"]["headers"] = _headers("ETag", "The new ETag")
    bulk = _operation("Get several values", [], {}, 400, 500, 503)
    properties = {"keys": {"type": "array", "items": _KEY}, "parallelism": {"type": "integer"}, "metadata": _METADATA}
    bulk["requestBody"] = _body({"type": "object", "properties": properties})
    bulk["responses"]["200"] = _json_response(
        "One item per key, in request order", {"type": "array", "items": _ref("BulkItem")}
    )
    transact = _operation(
        "Apply several operations atomically", [ttl], {204: "All operations were applied"}, 400, 500, 503, 504
    )
    operations = {"type": "array", "nullable": True, "items": _ref("Operation")}
    transact["requestBody"] = _body(
        {"type": "object", "properties": {"operations": operations, "metadata": {"type": "object", "nullable": True}}}
    )
    integer = {"type": "integer", "format": "int64"}
    parameters = [_parameter("query", "min", integer), _parameter("query", "max", integer), consistency, session, ttl]
    increment = _operation("Add to an integer and return the sum", parameters, {}, 400, 404, 409, 500, 503, 504)
    increment["requestBody"] = _body({**integer, "default": 1}) | {"required": False}
    increment["responses"]["200"] = _json_response("The sum", integer) | {"headers": _headers("ETag", "The new ETag")}
    return {
        "/v1.0/state/{store}": {"parameters": [store], **_writes(save), "get": listing},
        "/v1.0/state/{store}/bulk": {"parameters": [store], **_writes(bulk)},
        "/v1.0/state/{store}/transaction": {"parameters": [store], **_writes(transact)},
        "/v1.0/state/{store}/{key}": {
            "parameters": [store, key],
            "get": get,
            "delete": delete,
            **_writes(save_bytes),
        },
        "/v1.0/state/{store}/{key}/incr": {"parameters": [store, key], "post": increment},
    }


def _lock_paths(store: Json) -> Json:
    fields = {"resourceId": _KEY, "lockOwner": {"type": "string", "minLength": 1}}
    expiry = {"expiryInSeconds": {"type": "integer", "format": "int32", "minimum": 1}}
    lock = _operation("Try once to acquire a lock", [], {}, 400, 403, 500, 503, 504)
    lock["requestBody"] = _body(_object(fields | expiry))
    lock["responses"]["200"] = _json_response("Whether it was acquired", _object({"success": {"type": "boolean"}}))
    lock["responses"]["200"]["headers"] = _headers(TOKEN_HEADER, "The fencing token, if the lock was acquired")
    unlock = _operation("Release a lock", [], {}, 400, 403, 500, 503, 504)
    unlock["requestBody"] = _body(_object(fields))
    unlock["responses"]["200"] = _json_response(
        "The status: 0 if released, 1 if the lock does not exist, 2 if it has another owner",
        _object({"status": {"type": "integer", "enum": [0, 1, 2]}}),
    )
    return {
        "/v1.0-alpha1/lock/{store}": {"parameters": [store], "post": lock},
        "/v1.0-alpha1/unlock/{store}": {"parameters": [store], "post": unlock},
    }


def _configuration_paths(store: Json) -> Json:
    keys = _parameter("query", "key", {"type": "array", "items": _KEY, "description": "Omit it to get all keys"})
    consistency = _parameter("query", "consistency", _SCHEMAS["Options"]["properties"]["consistency"])
    get = _operation("Get configuration items", [keys, consistency], {204: "No such key exists"}, 400, 403, 500, 503)
    item = _object({"value": {"type": "string"}, "version": {"type": "string"}, "metadata": _METADATA})
    get["responses"]["200"] = _json_response("The items by key", {"type": "object", "additionalProperties": item})
    return {"/v1.0/configuration/{store}": {"parameters": [store], "get": get}}


def _object(properties: Json) -> Json:
    return {"type": "object", "required": list(properties), "properties": properties}


def _other_paths() -> Json:
    metadata = _operation("Get the gateway's metadata", [], {}, 503)
    metadata["responses"]["200"] = _json_response("The app id, versions, stores and attributes", {"type": "object"})
    attribute = _operation("Set a metadata attribute", [], {204: "The attribute was set"}, 400, 503)
    attribute["requestBody"] = {"required": True, "content": {"text/plain": {"schema": {"type": "string"}}}}
    name = _parameter("path", "name", {"type": "string", "minLength": 1})
    return {
        "/v1.0/metadata": {"get": metadata},
        "/v1.0/metadata/{name}": {"parameters": [name], "put": attribute},
        "/v1.0/healthz": {"get": _operation("Check that the gateway is ready", [], {204: "The gateway is ready"}, 500)},
        "/v1.0/healthz/outbound": {
            "get": _operation("Check that the stores are initialized", [], {204: "The stores are initialized"}, 500)
        },
        "/v1.0/healthz/quorum": {
            "get": _operation("Check that every partition has a quorum", [], {204: "Every partition has a quorum"}, 500)
        },
        "/v1.0/shutdown": {"post": _operation("Stop the gateway", [], {204: "Shutdown has started"}, 403, 503)},
    }


def _writes(operation: Json) -> Json:
    return {"post": operation, "put": operation}


def _operation(summary: str, parameters: list[Json], successes: dict[int, str], *failures: int) -> Json:
    responses: Json = {str(status): {"description": text} for status, text in successes.items()}
    responses |= {str(status): _error_response(status) for status in (*failures, 431)}
    return {"summary": summary, "parameters": parameters, "responses": responses}


_FAILURES = {
    400: "The request is malformed or the store is unknown; nothing was applied",
    403: "The operation is not allowed",
    404: "No such route",
    409: "The ETag does not match, the key already exists, or a sum is out of bounds; not applied",
    431: "The request line and headers are too large; nothing was applied",
    500: "The operation failed or is not supported; see `errorCode` and `x-outcome`",
    503: "No quorum, or overloaded; not applied and safe to retry, unless `x-outcome` is `partial`",
    504: "The outcome is unknown. A strong read through the same gateway settles a strong write; any other read"
    " can show the old value although the write lands later",
}


def _error_response(status: int) -> Json:
    response = _json_response(_FAILURES[status], _ref("Error"))
    response["headers"] = _headers("x-outcome", "Whether the write was applied: not-applied, unknown or partial")
    return response


def _json_response(text: str, schema: Json) -> Json:
    return {"description": text, "content": {"application/json": {"schema": schema}}}


def _body(schema: Json) -> Json:
    return {"required": True, "content": {"application/json": {"schema": schema}}}


def _parameter(where: str, name: str, schema: Json) -> Json:
    return {"in": where, "name": name, "schema": schema, **({"required": True} if where == "path" else {})}


def _headers(name: str, text: str) -> Json:
    return {name: {"description": text, "schema": {"type": "string"}}}


def _ref(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}
