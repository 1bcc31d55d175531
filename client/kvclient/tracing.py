"""OpenTelemetry spans for calls, following the semantic conventions for database client spans.

If tracing is on, each new store replaces its own methods with wrappers. Stores without tracing therefore run no code of
this module, and `opentelemetry` is not even imported.

A call has one span, which covers its retries and the calls that it is built from. Keys are user data, and error
messages contain them, so both are recorded only with `tracing="keys"`. Values are never recorded, so an error message
is omitted if it may quote a value.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sized
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from importlib import import_module
from typing import Any, Final

from kvclient import errors
from kvclient.call_kinds import CALLS
from kvclient.errors import ConfigError, InvalidRequest, KvError
from kvclient.options import Tracing
from kvclient.tasks import carried
from kvclient.wire.values import KEY_BYTES_MAX

VARIABLE: Final = "KVNODE_TRACING"
_SETTINGS: Final[dict[str, Tracing]] = {"": False, "0": False, "false": False, "1": True, "true": True, "keys": "keys"}
_OUTCOME: Final = "kvnode.outcome"
_LEVEL: Final = "kvnode.consistency"
_FIRST_PARAMETERS: Final = ("key", "keys", "items", "prefix")
_WITHOUT_VALUES: Final = (
    errors.AccessDenied, errors.ClockSkew, errors.DeadlineExceeded, errors.NotConnected, errors.Overloaded,
    errors.QuorumUnreachable, errors.StoreFull,
)  # fmt: skip
"""The errors whose messages never quote a value."""

_call_span: Final[ContextVar[Any]] = carried(ContextVar("the span of the call that is running", default=None))
_expected: Final[ContextVar[tuple[type[Exception], ...]]] = ContextVar("the caller's ordinary answers", default=())
_log = logging.getLogger(__name__)


def setting(given: Tracing | None) -> Tracing:
    """Validate the `tracing` argument of `connect`, and take it from the environment if it is None.

    Raises InvalidRequest or ConfigError. If only the environment asks for tracing, a missing library is not an error.
    """
    if given is not None and not isinstance(given, bool) and given != "keys":
        raise InvalidRequest(f"tracing must be True, False or 'keys', not {given!r:.80}")
    chosen = _SETTINGS.get(os.environ.get(VARIABLE, "").lower()) if given is None else given
    if chosen is None:
        raise ConfigError(f"{VARIABLE} must be true, false or keys, not {os.environ[VARIABLE]!r:.80}")
    if chosen:
        try:
            import_module("opentelemetry.trace")
        except ImportError as error:
            text = "tracing requires the package opentelemetry-api: install it, or switch tracing off"
            if given is not None:
                raise ConfigError(text) from error
            _log.warning("%s is ignored, because %s", VARIABLE, text)
            return False
    return chosen


@contextmanager
def expecting(*refusals: type[Exception]) -> Iterator[None]:
    """A context manager in which the exception types `refusals` do not mark a tracing span as failed."""
    token = _expected.set(refusals)
    try:
        yield
    finally:
        _expected.reset(token)


class Tracer:
    """Creates the spans of one store's calls."""

    def __init__(
        self, cluster: str, store: str, level: Callable[[str, Mapping[str, Any]], str], *, with_keys: bool
    ) -> None:
        """Create the tracer of one store.

        `level` maps a call's name and options to its consistency level. With `with_keys`, spans record keys.
        """
        self._api = import_module("opentelemetry.trace")
        self._tracer = self._api.get_tracer("kvclient")
        self._store = store
        self._level = level
        self._with_keys = with_keys
        self._common = {"db.system.name": "kvnode", "db.namespace": cluster, "db.collection.name": store}

    def instrument(self, store: object) -> None:
        """Make each call of `store` create a span. Watches get none, because they do not end."""
        for name in [name for name, call in CALLS.items() if call.has_span]:
            wrap = self._wrap_iterator if name in ("scan", "ls") else self._wrap_call
            setattr(store, name, wrap(name, getattr(store, name)))

    @contextmanager
    def span(self, operation: str, subject: object = None, options: Mapping[str, Any] | None = None) -> Iterator[None]:
        """Run the `with` block in a span, unless it is part of another traced call.

        `subject` is the key, keys or prefix.
        """
        if _call_span.get() is not None:
            yield
            return
        span = self._start(operation, subject, options or {})
        # The function of a transaction is the application's code, whose own calls need their spans.
        with self._ending(span, operation), self._inside(span, hides_calls=operation != "atomically"):
            yield

    def note_outcome(self, outcome: errors.Outcome) -> None:
        """Record the outcome of the current call, which returns its errors instead of raising them."""
        if (span := _call_span.get()) is not None:
            span.set_attribute(_OUTCOME, outcome)

    def _wrap_call(self, name: str, call: Callable[..., Coroutine[Any, Any, Any]]) -> Any:
        @wraps(call)
        async def traced(*arguments: Any, **options: Any) -> Any:
            with self.span(name, _subject(arguments, options), options):
                return await call(*arguments, **options)

        return traced

    def _wrap_iterator(self, name: str, call: Callable[..., AsyncIterator[Any]]) -> Any:
        async def iterate(items: AsyncIterator[Any], subject: object, options: dict[str, Any]) -> AsyncIterator[Any]:
            span = self._start(name, subject, options)
            with self._ending(span, name):
                while True:
                    with self._inside(span, hides_calls=True):  # not across the yield, where the caller's code runs
                        item = await anext(items, None)
                    if item is None:
                        return
                    yield item

        @wraps(call)
        def traced(*arguments: Any, **options: Any) -> AsyncIterator[Any]:
            return iterate(call(*arguments, **options), _subject(arguments, options), options)

        return traced

    def _start(self, operation: str, subject: object, options: Mapping[str, Any]) -> Any:
        attributes: dict[str, Any] = {**self._common, "db.operation.name": operation}
        with suppress(InvalidRequest):  # the call itself reports an invalid option
            attributes[_LEVEL] = self._level(operation, options)
        if isinstance(subject, str):
            if self._with_keys:
                attributes["kvnode.key"] = _shortened(subject)
        elif isinstance(subject, Sized) and len(subject) > 1:  # by the conventions, one operation is not a batch
            attributes["db.operation.batch.size"] = len(subject)
        return self._tracer.start_span(
            f"{operation} {self._store}", kind=self._api.SpanKind.CLIENT, attributes=attributes
        )

    @contextmanager
    def _inside(self, span: Any, *, hides_calls: bool) -> Iterator[None]:
        token = _call_span.set(span if hides_calls else None)
        try:
            with self._api.use_span(span, record_exception=False, set_status_on_exception=False):
                yield
        finally:
            _call_span.reset(token)

    @contextmanager
    def _ending(self, span: Any, operation: str) -> Iterator[None]:
        """End `span` when the `with` block ends, and record the block's exception in it, if there is one."""
        is_write = CALLS[operation].writes
        if is_write:
            span.set_attribute(_OUTCOME, "applied")  # unless an exception or `note_outcome` replaces it
        outcome = "unknown"  # a cancelled write may still be applied
        try:
            yield
            outcome = ""
        except Exception as error:
            outcome = error.outcome if isinstance(error, KvError) else "not applied"
            if isinstance(error, KvError):
                span.set_attribute("db.response.status_code", error.code)
            if not isinstance(error, _expected.get()):
                span.set_attribute("error.type", error.code if isinstance(error, KvError) else type(error).__qualname__)
                has_message = self._with_keys and isinstance(error, _WITHOUT_VALUES)
                span.set_status(self._api.StatusCode.ERROR, str(error) if has_message else None)
            raise
        finally:
            if is_write and outcome:
                span.set_attribute(_OUTCOME, outcome)
            span.end()


def _shortened(key: str) -> str:
    """Truncate `key` to the maximum key size, because a span records the key before the call has validated it."""
    return key[:KEY_BYTES_MAX].encode(errors="replace")[:KEY_BYTES_MAX].decode(errors="ignore")


def _subject(arguments: tuple[Any, ...], options: Mapping[str, Any]) -> object:
    return arguments[0] if arguments else next((options[name] for name in _FIRST_PARAMETERS if name in options), None)
