"""What a viewer of the gateway's dashboard may see. `dashboard` and `key_browser` ask for each request (S15)."""

from __future__ import annotations

from collections.abc import Iterable

from starlette.types import Scope

from kvnode.dapr import errors
from kvnode.dapr.http.request import proxy_header
from kvnode.dapr.options import check_key
from kvnode.dapr.settings import SEPARATOR, DaprStore, GatewaySettings


class Visibility:
    """Decides which stores and keys the gateway's dashboard shows, and under which names.

    Normally the dashboard shows only what callers of the gateway's API can access. It shows the whole cluster if the
    viewer could connect to the nodes directly anyway. That requires all of the following:

    - `kvnode up` has started the gateway for a cluster without authentication (`is_open`).
    - The gateway is reachable only from this machine, and has no token, key prefixes or renamed stores.
    - The request has not passed through a proxy.
    """

    def __init__(self, settings: GatewaySettings, *, is_open: bool) -> None:
        self._settings = settings
        is_local = settings.is_local and not settings.allowed_hosts and not settings.token
        is_mapped = any(store.key_prefix or store.store != name for name, store in settings.stores.items())
        self.is_whole_cluster = is_open and is_local and not is_mapped

    def for_request(self, scope: Scope) -> Visibility:
        """Return the `Visibility` that applies to the HTTP request `scope`.

        A request that came through a proxy never sees the whole cluster. Call this method before any other, because the
        others do not check for a proxy.
        """
        return Visibility(self._settings, is_open=False) if self.is_whole_cluster and _is_proxied(scope) else self

    @property
    def served(self) -> list[str]:
        """The names of the stores that the gateway serves."""
        return list(self._settings.stores)

    def store_names(self, existing: Iterable[str]) -> dict[str, str]:
        """Return a dictionary that maps each visible store's name on the dashboard to its name in the cluster.

        `existing` lists all stores of the cluster. They are included if the viewer may see the whole cluster.
        """
        served = {name: store.store for name, store in self._settings.stores.items()}
        return served | {name: name for name in existing if self.is_whole_cluster}

    def store(self, name: str) -> DaprStore:
        """Return the store that the page calls `name`. Raises StateError if the viewer may not access it."""
        settings = self._settings
        if name in settings.stores:
            return settings.stores[name]
        if not self.is_whole_cluster:
            raise errors.no_store(name, settings.app_id, has_stores=bool(settings.stores))
        return DaprStore(name, name)

    def cluster_key(self, store: DaprStore, key: str) -> str:
        """Return `key` as the cluster stores it, with the key prefix of `store`.

        Raises StateError if the key is invalid or belongs to another application.
        """
        return check_key(store.name, store.key_prefix, key, has_prefix=self.is_whole_cluster)

    def shown_as(self, store: str, key: str) -> tuple[str, str] | None:
        """Return the (store, key) names under which the dashboard shows a cluster key, or None if it is hidden."""
        if self.is_whole_cluster:
            return store, key
        for name, served in self._settings.stores.items():
            own = key.removeprefix(served.key_prefix)
            if store == served.store and key.startswith(served.key_prefix) and SEPARATOR not in own:
                return name, own
        return None


def _is_proxied(scope: Scope) -> bool:
    """Return whether a request seems to have passed through a proxy: it has a proxy's header, or uses HTTP/1.0.

    By default nginx adds no header, but may use HTTP/1.0.
    """
    return scope["http_version"] == "1.0" or bool(proxy_header(scope))
