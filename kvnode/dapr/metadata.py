"""What the gateway says about itself: `/v1.0/metadata` and `GetMetadata`, and the attributes that callers add."""

from __future__ import annotations

from typing import Any

from kvnode import __version__
from kvnode.dapr import errors
from kvnode.dapr.settings import TYPE, GatewaySettings

DAPR_VERSION = "1.18.0"
"""The runtime whose API this is."""
CAPABILITIES = ("ETAG", "TRANSACTIONAL", "TTL")
"""What every store can do, in Dapr's words.  To the first two a sidecar adds ACTOR."""
ATTRIBUTES_MAX = 64
ATTRIBUTE_BYTES_MAX = 4096


class About:
    """The gateway's facts.  The attributes live as long as the process, as in Dapr."""

    def __init__(self, settings: GatewaySettings) -> None:
        self.app_id = settings.app_id
        """The application for which the gateway speaks."""
        self._stores = settings.stores
        self._attributes: dict[str, str] = {}

    @property
    def attributes(self) -> dict[str, str]:
        """`extended`: what callers have added, and the version of the API."""
        return {**self._attributes, "daprRuntimeVersion": DAPR_VERSION, "kvnodeVersion": __version__}

    @property
    def components(self) -> list[dict[str, Any]]:
        """The stores as Dapr lists components."""
        return [
            {"name": name, "type": TYPE, "version": "v1", "capabilities": list(CAPABILITIES)} for name in self._stores
        ]

    def set(self, name: str, text: str) -> None:
        """Add or replace an attribute.  Raises StateError when there would be too many or too much."""
        if len(name.encode()) + len(text.encode()) > ATTRIBUTE_BYTES_MAX:
            raise errors.malformed(f"an attribute may have {ATTRIBUTE_BYTES_MAX} bytes with its name: send less")
        if name not in self._attributes and len(self._attributes) >= ATTRIBUTES_MAX:
            raise errors.malformed(f"there are {ATTRIBUTES_MAX} attributes, which is the most: replace one of them")
        self._attributes[name] = text

    def stats(self) -> dict[str, Any]:
        """Return the JSON object of `/v1.0/metadata`."""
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
