"""The `CACHE_TYPE` for Flask-Caching; see docs/how-to/use-django.md.

It needs a module of its own, because Flask-Caching passes no configuration to a type with "cachelib" in its name.
"""

from __future__ import annotations

import inspect
from typing import Any, Final

from kvclient.errors import InvalidRequest
from kvclient.integrations._common import check_option_names
from kvclient.integrations.cachelib import KvnodeCache

OPTIONS: Final = tuple(inspect.signature(KvnodeCache).parameters)


def cache(app: object, config: dict[str, Any], arguments: list[Any], options: dict[str, Any]) -> KvnodeCache:
    """Create the cache for Flask-Caching from `CACHE_KVNODE_URL`, `CACHE_DEFAULT_TIMEOUT` and `CACHE_KEY_PREFIX`."""
    check_option_names(options, OPTIONS, "cache option", InvalidRequest)
    options = {name: value for name, value in options.items() if name in OPTIONS}
    url = config.get("CACHE_KVNODE_URL") or "kvnode://"
    settings = {"url": url, "key_prefix": config.get("CACHE_KEY_PREFIX") or "", **options}
    return KvnodeCache(*arguments, **settings)
