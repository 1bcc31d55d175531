"""The state of a `Store`: its name and defaults, and the checks that its calls share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import (
    AbstractContextManager,
    nullcontext,
)
from types import FunctionType
from typing import Any, NoReturn

from kvclient.call_kinds import CALLS, Quorum
from kvclient.consistency import ONE_REPLICA, ReadPlan, plan_listing
from kvclient.errors import DeadlineExceeded, InvalidRequest
from kvclient.guesses import GuessedMethods
from kvclient.handle import StoreHandle
from kvclient.item import Item, V
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.updates.update_queue import UpdateQueue
from kvclient.options import Options, Seconds, seconds
from kvclient.state.session import SessionVersions
from kvclient.store.defaults import StoreDefaults
from kvclient.tracing import Tracer
from kvclient.wire.lock_keys import TOKENS, is_queue_key

TOTAL_TIMEOUT_S_MAX = 86_400.0
NOT_PICKLED = "a client cannot be copied or pickled: connect separately in each process"


class StoreBase(StoreHandle[V], GuessedMethods):
    """The part of `Store` that every kind of call builds on."""

    def __init__(
        self, context: ClientContext, updates: UpdateQueue, name: str, options: Options, seen: SessionVersions
    ) -> None:
        self._context = context
        self._pool = context.pool
        self._updates = updates
        self._seen = seen
        self._name = name
        self._options = options
        self._given: dict[str, Any] = {}
        """The options that the caller passed to `Kv.store` for this store object, without any inherited defaults."""
        self._defaults = defaults = StoreDefaults(context, seen, name, options)
        self._router = context.router
        self._loop = context.loop
        self._tracer: Tracer | None = None
        if options.tracing:
            self._tracer = Tracer(defaults.table.cluster, name, self._level, with_keys=options.tracing == "keys")
            self._tracer.instrument(self)
        context.hook.add(self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    @property
    def name(self) -> str:
        """The name of this store."""
        return self._name

    @property
    def is_configured(self) -> bool:
        """True if the cluster's configuration names this store. Other stores have the settings of "default"."""
        return self._name in self._pool.table.stores

    @property
    def type(self) -> str:
        """The type of the store's values: "value", or "counter", "set" or "siblings" for a `MergingStore`."""
        return self._defaults.settings.type

    @property
    def timeout_max(self) -> float:
        """The longest `timeout` that the cluster accepts, in seconds."""
        return self._defaults.table.timeout_s_max

    @property
    def value_bytes_max(self) -> int:
        """The size of the largest value that the cluster accepts, in bytes."""
        return self._defaults.table.value_bytes_max

    def _present(self, item: Item) -> Item:
        """Return a stored item as the caller sees it. A class that overrides this needs the decorator `presenting`."""
        return item

    def _own_handle(self, handle: StoreHandle) -> Any:
        """Return the async `Store` that `handle` refers to. Raises InvalidRequest if the handle is another client's."""
        store = handle._connected()
        if not isinstance(store, StoreBase) or store._context is not self._context:
            raise InvalidRequest(
                f"the handle of store {handle.name!r} belongs to another client: get it from this client's store()"
            )
        return store

    def _is_inherited(self, method: Callable[..., Any]) -> bool:
        """Return whether this store still uses `method` itself, and not a subclass's override or a tracing wrapper.

        Only then may a batch call use a fast path instead of calling the method for each key.
        """
        return getattr(getattr(self, method.__name__), "__func__", None) is method

    def _listing_plan(self, complete: bool | ReadPlan | None) -> ReadPlan:
        """Return the parameters of a scan or count with this argument. A prefix watch passes its own parameters."""
        self._defaults.follow_settings()
        plans = self._defaults.read_plans()
        return complete if isinstance(complete, ReadPlan) else plan_listing(plans.read_level, plans.read, complete)

    def _is_strong(self, operation: str, options: Mapping[str, Any]) -> bool:
        """Return whether the method `operation` is strong with the keyword arguments `options`."""
        if CALLS[operation].quorum is Quorum.STRONG:
            return True
        if CALLS[operation].writes:
            return self._defaults.write_plan(options).strong
        plan = self._defaults.read_plan(operation, options)
        return bool(plan.strong) and not plan.is_session

    def _level(self, operation: str, options: Mapping[str, Any]) -> str:
        """Return the consistency level of a call, which its tracing span records. Raises InvalidRequest."""
        self._defaults.follow_settings()
        plans = self._defaults.plans
        if CALLS[operation].quorum is Quorum.LISTING:
            plan = self._listing_plan(options.get("complete"))
            return "complete" if plan.strong else "eventual" if plan == ONE_REPLICA else plans.read_level
        if self._is_strong(operation, options):
            return "strong"
        if not CALLS[operation].writes and self._defaults.read_plan(operation, options).is_implied:
            return plans.read_level
        return plans.level(options.get("consistency"))

    def _span(self, operation: str, key: str | None = None, **options: object) -> AbstractContextManager[None]:
        """Return a context manager that traces `operation` in a span, or does nothing if tracing is off.

        It is for the operations that `Tracer.instrument` cannot wrap.
        """
        return nullcontext() if self._tracer is None else self._tracer.span(operation, key, options)

    def _is_internal(self, key: object) -> bool:
        return self.type == "value" and isinstance(key, str) and (key == TOKENS or is_queue_key(key))

    def _require_values(self, what: str, key: str = "") -> None:
        """Raise InvalidRequest if the store holds CRDTs, or if `key` is reserved for locks.

        `what` names the operation in the error message.
        """
        self._defaults.require_values(what)
        if self._is_internal(key):
            raise InvalidRequest(f"{key!r:.80} is reserved for locks and does not support {what}: use another key")

    def _timeouts(self, timeout: Seconds | None, total_timeout: Seconds | None) -> Callable[[], Seconds | None]:
        """Return a function that gives the timeout for the next key of a batch, limited by `total_timeout`.

        That function raises DeadlineExceeded once the total time is used up.
        """
        if total_timeout is None:
            return lambda: timeout
        total_s = seconds("total_timeout", total_timeout, TOTAL_TIMEOUT_S_MAX)
        until_s = self._loop.time() + total_s
        each_s = self._defaults.timeout(timeout)

        def next_timeout() -> float:
            left_s = until_s - self._loop.time()
            if left_s <= 0:
                late = DeadlineExceeded(f"the total_timeout of {total_s:g} s expired before this key was started")
                raise self._pool.stalls.explain(late)
            return min(each_s, left_s)

        return next_timeout


def name_class_after(public: str, *internal: type) -> None:
    """Rename the `internal` classes to `public`, so that `repr` and Python's own errors show the public name."""
    for cls in internal:
        cls.__name__ = public


def name_methods_after(public: type, *internal: type) -> None:
    """Rename the public methods of the `internal` classes, so that they appear to belong to the class `public`.

    Python shows a method's qualified name in a TypeError, and in the warning about a coroutine that was never awaited.
    Unlike a wrapper, renaming adds no overhead to a call. Each method's `__module__` changes too, so that `pickle`
    still finds the method.
    """
    for cls in internal:
        for name, method in vars(cls).items():
            if isinstance(method, FunctionType) and not name.startswith("_"):
                method.__module__ = public.__module__
                method.__qualname__ = f"{public.__name__}.{name}"
