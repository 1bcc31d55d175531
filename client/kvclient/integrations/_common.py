"""What the backends share: one client for each URL, and the mapping of a framework's keys and timeouts."""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import lru_cache, partial, wraps
from itertools import product
from typing import Any, Concatenate, Final
from urllib.parse import quote

from kvclient import sync
from kvclient.client import CONNECT_TIMEOUT_S_MAX
from kvclient.errors import InvalidRequest, KvError
from kvclient.integrations._workers import to_thread
from kvclient.item import Item
from kvclient.net.addressing.url import DEFAULT_ADDRESS, FORM, from_environment, locate, own_options
from kvclient.options import Ttl
from kvclient.wire.lock_keys import is_queue_key
from kvclient.wire.values import TTL_MS_MAX

CLIENTS_MAX: Final = 64
"""The number of URLs whose clients are cached. An evicted client closes once no backend uses it."""
TIMEOUT_S: Final = 5.0
"""The call timeout that a backend assumes if its connection URL sets none.

The cluster's own setting cannot be used, because it is unknown while the cluster is unreachable.
"""
PLAIN_KEY_BYTES: Final = 900
"""A framework's key of at least this many bytes is truncated and given a hash suffix, to fit the key size limit."""
PART_BYTES_MAX: Final = 200
"""Maximum size in bytes of one component of a composite key. A longer component is replaced with its hash."""
DJANGO_NAMESPACE: Final = "django:"
"""The prefix of the Django backend's keys. It is defined here so that `kvnode import` can use it without Django."""
CALL_DEFAULTS: Final = ("consistency", "r", "w", "ttl", "exactly_once", "max_age")
"""The options that change what a call guarantees. A backend takes them only from its own URL.

In KVNODE_URL they are meant for the application's own calls, and would weaken what the backend promises.
"""
_BARE: Final = (None, "", "kvnode://")
"""The URLs that stand for the whole of KVNODE_URL."""


def resolve(url: str | None) -> str:
    """Return the address to connect to: `url`, unless it is empty or just "kvnode://".

    In that case it is KVNODE_URL, or else the default local address. Raises InvalidRequest if `url` is not a string.
    """
    if not isinstance(url, str | None):
        raise InvalidRequest(f"a backend takes one URL with all hosts, not a {type(url).__name__}; the form is {FORM}")
    return url if url and url not in _BARE else from_environment() or DEFAULT_ADDRESS


def chosen_options(url: str | None) -> dict[str, Any]:
    """Return the `CALL_DEFAULTS` that a backend's own `url` states. Raises InvalidRequest."""
    stated = {} if url is None or url in _BARE else own_options(resolve(url))
    return {name: value for name, value in stated.items() if name in CALL_DEFAULTS}


def connect(url: str | None, *, fails_fast: bool = True) -> sync.Kv:
    """Return a shared, lazily connecting client for `url`. It is strongly consistent unless `url` sets another level.

    The client is shared because Django and Celery create a backend for each thread or greenlet.

    With `fails_fast`, the option `fail_fast_after` defaults to the call timeout. Once an outage has lasted that long,
    calls fail without waiting.
    """
    address = resolve(url)
    return _connect(None if url in _BARE else address, fails_fast, from_environment())


@lru_cache(maxsize=CLIENTS_MAX)
def _connect(url: str | None, fails_fast: bool, _variable: str) -> sync.Kv:
    """Create the client. KVNODE_URL is a part of the cache's key, because a URL without hosts depends on it."""
    found = locate(url)
    given = {name: value for name, value in found.options.items() if name not in CALL_DEFAULTS} | chosen_options(url)
    defaults: dict[str, Any] = {"consistency": "strong"}
    if fails_fast:  # a URL with a long `connect_timeout` asks to wait for a cluster that is still starting
        timeout_s = max(given.get("timeout", TIMEOUT_S), given.get("connect_timeout", 0))
        defaults["fail_fast_after"] = min(timeout_s, CONNECT_TIMEOUT_S_MAX)
    where: Any = replace(found, options=defaults | given)  # `connect` does not advertise that it takes a `Url`
    return sync.connect(where, concurrency="last-write", lazy=True)


def check_option_names(given: Iterable[object], known: Sequence[str], kind: str, refusal: type[Exception]) -> None:
    """Raise `refusal` for a `known` option in the wrong case, and warn of the options that only other backends have.

    `kind` is what the framework calls one of these options, such as "cache option".
    """
    unknown = [str(name) for name in given if name not in known]
    for name, meant in product(unknown, known):
        if name.lower() == meant.lower():  # a site with django-redis's SERIALIZER would otherwise run pickles
            raise refusal(f"kvnode has no {kind} {name}: write {meant}")
    if unknown:
        warnings.warn(
            f"kvnode ignores the {kind}s {', '.join(unknown)}: it has {', '.join(known)}, and takes timeouts,"
            " credentials and other options of the connection from the URL",
            stacklevel=3,
        )


def is_outage(error: BaseException) -> bool:
    """Return whether `error` is caused by an unavailable cluster, as opposed to an invalid call."""
    return isinstance(error, KvError) and (error.retryable or error.outcome == "unknown")


def fit_key(key: str) -> str:
    """Convert a framework's key to one that is safe to store. Most keys are returned unchanged.

    A key is changed if it is too long or looks like an internal key of a lock. The result is then the start of the key,
    followed by a hash of the whole key. A truncated key remains longer than any unchanged key, so the two cannot
    collide.
    """
    raw = key.encode(errors="surrogatepass")
    if len(raw) < PLAIN_KEY_BYTES and not is_queue_key(key):
        return key
    return raw[: PLAIN_KEY_BYTES + 3].decode(errors="ignore") + hashlib.sha256(raw).hexdigest()


def key_part(text: str) -> str:
    """Encode `text` as one component of a key: a short string without slashes or braces.

    Different texts give different results.
    """
    part = quote(text, safe=":|@", errors="surrogatepass")
    return part if len(part) <= PART_BYTES_MAX else "#" + hashlib.sha256(part.encode()).hexdigest()


def to_seconds(timeout: Any, name: str = "the timeout") -> float | None:
    """Convert a framework's timeout to seconds; None stays None. As with Redis, text and `Decimal` are accepted.

    Raises InvalidRequest for an invalid timeout. The error message refers to it as `name`.
    """
    if timeout is None or isinstance(timeout, int | float):
        return timeout
    if isinstance(timeout, timedelta):
        return timeout.total_seconds()
    try:
        return float(timeout)
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"{name} must be a number of seconds or None, not {timeout!r:.80}") from error


def to_ttl(timeout_s: float | None) -> Ttl:
    """Convert a framework's cache timeout to a TTL. The timeout must be positive, or None for no expiry."""
    return "never" if timeout_s is None else min(timeout_s, TTL_MS_MAX // 1000)


def has_passed(timeout_s: float | None) -> bool:
    """Return whether a value with this timeout expires at once."""
    return timeout_s is not None and timeout_s <= 0


def read_many(kv: sync.Store, keys: Iterable[str], timeout_s: float | None = None) -> dict[str, Item | None]:
    """Read `keys` concurrently, and return their items by key. If any read fails, raise the first error."""
    return kv.get_many(keys, timeout=timeout_s)


def in_thread[**P, T](
    method: Callable[Concatenate[Any, P], T],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return an async wrapper that calls the blocking `method` in a thread.

    The wrapper calls the method of the same name on the object `self._blocking`, whose client is `_kv`.

    An async client is not used, because it is tied to one event loop. Under WSGI, Django and Flask run each async view
    in a new loop, so such a client would have to reconnect for each view.
    """

    @wraps(method)
    async def call(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        blocking = self._blocking
        work: Callable[[], T] = partial(getattr(blocking, method.__name__), *arguments, **options)
        return await to_thread(blocking._kv, work)

    return call
