"""The HTTP reference, read from the gateway's OpenAPI document."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvnode.dapr.http import openapi
from scripts.generators.reference.markdown import definitions, prose, repeated, table

METHODS = ("get", "post", "put", "delete")


def page() -> Iterator[str]:
    """Yield the page."""
    document = openapi.document(has_token=True)
    yield "# HTTP routes"
    yield prose(document["info"]["description"])
    yield (
        "A running gateway serves this reference at `/docs` and `/openapi.json`. [Use Dapr](../how-to/use-dapr.md) "
        "explains the semantics, and [Monitoring a cluster](../how-to/monitor.md) the routes of the nodes."
    )
    every = [item[method] for item in document["paths"].values() for method in METHODS if method in item]
    errors = repeated(row for operation in every for row in _responses(operation) if row[0] >= "400")
    yield "## Common errors"
    yield definitions(sorted(errors.items()))
    for path, item in document["paths"].items():
        operations = [(method.upper(), item[method]) for method in METHODS if method in item]
        while operations:
            operation = operations[0][1]
            yield f"## `{', '.join(method for method, other in operations if other == operation)} {path}`"
            yield from _operation(operation, item.get("parameters", []), errors)
            operations = [pair for pair in operations if pair[1] != operation]
    yield "## Schemas"
    for name, schema in document["components"]["schemas"].items():
        yield f"### {name}"
        yield prose(schema.get("description", ""))
        yield _fields(schema)


def _responses(operation: Any) -> list[tuple[str, str]]:
    return sorted((status, one["description"]) for status, one in operation["responses"].items())


def _operation(operation: Any, shared: list[Any], errors: dict[str, str]) -> Iterator[str]:
    yield prose(operation["summary"])
    parameters = [one for one in (*shared, *operation.get("parameters", [])) if one["in"] != "path"]
    yield table(("Parameter", "In", "Type"), ((f"`{p['name']}`", p["in"], _type(p["schema"])) for p in parameters))
    for media_type, body in operation.get("requestBody", {}).get("content", {}).items():
        yield f"Body (`{media_type}`): {_type(body.get('schema', {}))}."
        yield _fields(body.get("schema", {}))
    yield definitions(row for row in _responses(operation) if row not in errors.items())
    if common := [status for status, text in _responses(operation) if errors.get(status) == text]:
        yield f"[Common errors](#common-errors): {', '.join(common)}."


def _fields(schema: Any) -> str:
    required = schema.get("required", ())
    return definitions(
        (f"`{name}`", f"{_type(field)}{', required' if name in required else ''}. {field.get('description', '')}")
        for name, field in schema.get("properties", {}).items()
    )


def _type(schema: Any) -> str:
    if name := schema.get("$ref", "").rpartition("/")[2]:
        return f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    return f"array of {_type(schema['items'])}" if schema.get("type") == "array" else str(schema.get("type", "any"))
