"""The part of the Helm chart's JSON schema that describes the tables of the cluster file."""

from __future__ import annotations

import json
from typing import Any

from kvnode.config.descriptions import describe
from kvnode.config.schema import Spec
from kvnode.config.tables import ClusterTable, GatewayConfig, Limits, StoreConfig

_DEFINITIONS = {"cluster": ClusterTable, "store": StoreConfig, "gateway": GatewayConfig, "limits": Limits}
_START = '    "cluster": {\n'
"""The first generated line. The text before it is written by hand."""


def updated(schema: str) -> str:
    """Return the text of `values.schema.json` with current definitions at its end."""
    definitions = ",\n".join(_definition(name, table) for name, table in _DEFINITIONS.items())
    return schema[: schema.rindex(_START)] + definitions + "\n  }\n}\n"


def _definition(name: str, table: type) -> str:
    properties = ",\n".join(
        f'        "{key}": {json.dumps(_constraints(setting.spec) | {"description": setting.description})}'
        for key, setting in describe(table).items()
    )
    return (
        f'    "{name}": {{\n      "type": "object",\n      "additionalProperties": false,\n'
        f'      "properties": {{\n{properties}\n      }}\n    }}'
    )


def _constraints(spec: Spec) -> dict[str, Any]:
    if spec.choices:
        return {"enum": spec.choices}
    if spec.kind is bool:
        return {"type": "boolean"}
    if spec.kind is tuple:
        return {"type": "array", "items": {"type": "string"}, "maxItems": spec.high}
    if spec.kind is str:
        return {"type": "string", "minLength": spec.low, "maxLength": spec.high}
    number = {int: "integer", float: "number"}[spec.kind]
    low = 0 if spec.allows_zero else spec.low
    constraints = {"type": [number, "string"] if spec.unit else number, "minimum": low, "maximum": spec.high}
    return {"anyOf": [{"enum": [spec.word]}, constraints]} if spec.word else constraints
