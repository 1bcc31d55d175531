"""Dapr's metadata API (`/v1.0/metadata` and `GetMetadata`): a description of the gateway, plus attributes set by
callers.
"""

from __future__ import annotations

from typing import Any

from kvnode import __version__
from kvnode.dapr import errors
from kvnode.dapr.settings import TYPE, GatewaySettings

DAPR_VERSION = "1.19.0"
"""The version of the Dapr runtime whose API the gateway implements."""
CAPABILITIES = ("ETAG", "TRANSACTIONAL", "TTL")
"""The features that Dapr's metadata API lists for every store.

A Dapr sidecar adds ACTOR to this list by itself, because the list contains ETAG and TRANSACTIONAL.
"""
ATTRIBUTES_MAX = 64
ATTRIBUTE_BYTES_MAX = 4096


class GatewayMetadata:
    """The data served by the metadata API. As in Dapr, attributes are kept in memory only and are lost on restart."""

    def __init__(self, settings: GatewaySettings) -> None:
        self.app_id = settings.app_id
        """The Dapr app id of the application that this gateway serves."""
        self._stores = settings.stores
        self._attributes: dict[str, str] = {}

    @property
    def attributes(self) -> dict[str, str]:
        """The `extended` field: the attributes set by callers, plus the Dapr and kvnode versions."""
        return {**self._attributes, "daprRuntimeVersion": DAPR_VERSION, "kvnodeVersion": __version__}

    @property
    def components(self) -> list[dict[str, Any]]:
        """The served stores, in the format of Dapr's component list."""
        return [
            {"name": name, "type": TYPE, "version": "v1", "capabilities": list(CAPABILITIES)} for name in self._stores
        ]

    def set(self, name: str, text: str) -> None:
        """Add or replace an attribute. Raises StateError if it is too large or there are too many attributes."""
        if len(name.encode()) + len(text.encode()) > ATTRIBUTE_BYTES_MAX:
            raise errors.malformed(f"attribute too large: name and value are limited to {ATTRIBUTE_BYTES_MAX} bytes")
        if name not in self._attributes and len(self._attributes) >= ATTRIBUTES_MAX:
            raise errors.malformed(f"the limit of {ATTRIBUTES_MAX} attributes is reached: overwrite an existing one")
        self._attributes[name] = text

    def to_json(self) -> dict[str, Any]:
        """Return the JSON body of a `GET /v1.0/metadata` response."""
        return {
            "id": self.app_id,
            "runtimeVersion": DAPR_VERSION,
            "enabledFeatures": [],
            "actors": [],
            "components": self.components,
            "extended": self.attributes,
            "subscriptions": [],
            "httpEndpoints": [],
            "appConnectionProperties": {},
            "actorRuntime": {"runtimeStatus": "DISABLED", "hostReady": False, "activeActors": []},
        }
