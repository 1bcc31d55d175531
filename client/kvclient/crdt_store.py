"""Stores whose values merge: counters, sets, siblings.  Any replica takes an operation, also one that is cut off.

Decides: which operations are eventual, and what `update` replaces (R88, R89).  Leaves to others: what merging means
(`kvnode.core.merging`), and strong operations, which are those of every store.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from copy import deepcopy
from typing import Any, Final

from kvclient import content as contents
from kvclient.errors import InvalidRequest, OperationRefused
from kvclient.item import Item, item_from_body, merged_item
from kvclient.net.pool import ConnectionPool
from kvclient.operation_ids import OperationId
from kvclient.ops import write
from kvclient.ops.update_queue import UpdateQueue
from kvclient.ops.write import Mutation
from kvclient.options import Concurrency, Consistency, Copies, Options, Ttl, parse_ttl_ms
from kvclient.state.session import SessionVersions
from kvclient.store import Store
from kvclient.wire.crdt import TAG_SIBLINGS, State, decode, encode
from kvclient.wire.messages import ADD, CHECK_NONE, DELETE, PUT, REMOVE, Applied, Conflict, Merge
from kvclient.wire.values import NO_VERSION

READ_AGE_S_MAX: Final = 30.0
"""How long what `update` has read may be used: half of the least gc_grace.  Later it might bring back what a purge has
forgotten (R88)."""
_TAKES: Final = {"counter": (PUT, DELETE, ADD), "set": (PUT, DELETE, ADD, REMOVE), "siblings": (PUT, DELETE)}
_WORDS: Final = {PUT: "put", DELETE: "delete", ADD: "add", REMOVE: "remove"}


class MergingStore(Store):
    """The keys of a store whose type is "counter", "set" or "siblings"; `kv.store(name)` returns it.

    | type | value | add, remove | put, delete |
    |---|---|---|---|
    | counter | an integer | any replica takes an `add` | strong: set it; what that had not seen counts after it |
    | set | strings, sorted | any replica | any replica: replaces the elements that it shows |
    | siblings | see `Item.siblings` | - | any replica: replaces what it shows |

    Operations on both sides of a partition all count.  An eventual one is sent once: if its answer is lost, that is
    OutcomeUnknown, and it counts once or never.  With `consistency="strong"` or `operation_id` it goes through the
    majority and counts exactly once; so does whatever has `etag` or `create`.  A counter at 0, and a set without
    elements, is no key.  OperationRefused: the value would outgrow `merge_bytes_max`, or a counter 56 bits.
    """

    def __init__(
        self,
        cluster: ConnectionPool,
        turns: UpdateQueue,
        name: str,
        options: Options,
        seen: SessionVersions,
        merge: Callable[[list[Any]], Any] | None = None,
    ) -> None:
        super().__init__(cluster, turns, name, options, seen)
        self._merge_function = merge
        if merge is not None and self._settings.type != "siblings":
            raise InvalidRequest(
                f"store {name!r} holds values of type {self._settings.type!r}, which merge by themselves"
            )

    async def get(self, key: str, **options: Any) -> Item | None:
        """Return the item of `key`, or None if it is absent, deleted or expired."""
        item = await super().get(key, **options)
        return item and self._merged(item)

    def scan(self, prefix: str = "", **options: Any) -> AsyncIterator[Item]:
        """Iterate over the items whose key begins with `prefix`; options as ever."""
        return (self._merged(item) async for item in super().scan(prefix, **options))

    def watch(self, key: str, *, timeout: float | None = None) -> AsyncIterator[Item | None]:
        """Iterate over the states of `key`, as in every store."""
        states = super().watch(key, timeout=timeout)
        return (item and self._merged(item) async for item in states)

    def _merged(self, item: Item) -> Item:
        """Return an item with one value made of all."""
        if self._merge_function is None or len(siblings := item.siblings) < 2:
            return item
        return item.showing(self._encode(self._merge_function(siblings)))

    async def put(self, key: str, value: Any, *, beside: bool = False, **options: Any) -> Item:
        """Write `value` in the place of what stands there, and return the item that this made; options as ever.

        With `beside` it becomes one more sibling and replaces none, as if its writer had read nothing; it is eventual.
        """
        if beside:
            read = encode(State(TAG_SIBLINGS, {}, {}))
            consistency = "quorum" if options.get("consistency") == "quorum" else "eventual"
            return await self._operate(key, PUT, value, **{**options, "consistency": consistency}, read=read)
        if self._is_strong(**options):
            return await super().put(key, value, **{**options, "consistency": "strong"})
        return await self._operate(key, PUT, value, **options)

    async def delete(self, key: str, **options: Any) -> None:
        """Delete `key`.  That it is absent already is no error; what others add at the same time stays."""
        if self._is_strong(**options):
            await super().delete(key, **{**options, "consistency": "strong"})
        else:
            await self._operate(key, DELETE, None, **options)

    async def add(
        self,
        key: str,
        amount: int | Iterable[str],
        *,
        least: int | None = None,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Add an amount to a counter, or elements to a set, and return the item with the result.

        `ttl` is for a key that is absent; another keeps its expiry.
        """
        if least is not None:
            raise InvalidRequest("least= needs a store of values: no replica knows what the others add at this moment")
        what = amount if isinstance(amount, int) else _elements(amount)
        return await self._operate(
            key, ADD, what, consistency=consistency, w=w, ttl=ttl, timeout=timeout, operation_id=operation_id
        )

    async def remove(
        self,
        key: str,
        elements: Iterable[str],
        *,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Remove elements of a set, and return the item with the others.  What is added at the same time stays."""
        what = _elements(elements)
        return await self._operate(
            key, REMOVE, what, consistency=consistency, w=w, timeout=timeout, operation_id=operation_id
        )

    async def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        *,
        default: Any = None,
        r: int | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Replace the value of `key` by `function(value)`, and return the item that this made.

        Of siblings it replaces exactly what was read, at any replica: what others write at the same time stays beside
        it.  Otherwise, and with `operation_id`, it is strong, as in every store.
        """
        if self._settings.type != "siblings" or self._is_strong(operation_id=operation_id):
            return await super().update(
                key, function, default=default, r=r, ttl=ttl, timeout=timeout, operation_id=operation_id
            )
        began_s = self._loop.time()
        item = await self.get(key, r=r, timeout=timeout, max_age=0)
        value = function(deepcopy(default) if item is None else item.value)
        left_s = began_s + READ_AGE_S_MAX - self._loop.time()
        if left_s <= 0:
            raise InvalidRequest(
                f"`function` has taken longer than {READ_AGE_S_MAX:g} s: what it was given is out of date"
            )
        state = State(TAG_SIBLINGS, {}, {}) if item is None else decode(item.state)._replace(dots={})
        timeout = min(left_s, self._timeout_s if timeout is None else timeout)
        return await self._operate(key, PUT, value, ttl=ttl, timeout=timeout, read=encode(state))

    # -- arguments

    async def _operate(
        self,
        key: str,
        action: int,
        what: Any,
        *,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        exactly_once: bool | None = None,
        operation_id: str | OperationId | None = None,
        etag: None = None,
        create: bool = False,
        read: bytes = b"",
    ) -> Item:
        if exactly_once:
            raise InvalidRequest('exactly_once needs consistency="strong" where values merge')
        name = self._row_name(key)
        if action not in _TAKES[self._settings.type]:
            takes = ", ".join(_WORDS[each] for each in _TAKES[self._settings.type])
            raise InvalidRequest(f"store {self._name!r} is of type {self._settings.type!r}, which takes {takes}")
        content = b"" if action == DELETE else self._encode(what)
        ttl_ms = self._ttl_ms if ttl is None else parse_ttl_ms(ttl)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        self._plans.check_r(r)
        plan = self._plans.write_of(consistency, concurrency, w)
        if plan.strong or operation_id is not None:
            change = Mutation(name, action, CHECK_NONE, "", content, ttl_ms, plan.strong_w)
            answer: Any = (await write.mutate(self._cluster, change, timeout_s, operation_id))[0]
        else:
            message = Merge(0, name, plan.w, int(timeout_s * 1000) or 1, action, content, ttl_ms, read)
            answer = await write.merge(self._cluster, message, timeout_s)
        body: bytes = answer.version if isinstance(answer, Applied) else answer.body
        if isinstance(answer, Conflict):
            raise OperationRefused(
                f"{key!r:.80} in store {self._name!r} would outgrow its bounds: use one key for each part, and scan()",
                item_from_body(key, body),
            )
        if not body:
            return Item(key, NO_VERSION, contents.encode(0 if self._settings.type == "counter" else []), 0, 0)
        return self._merged(merged_item(key, body))

    def _is_strong(
        self,
        *,
        etag: str | None = None,
        create: bool = False,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        w: Copies | None = None,
        operation_id: str | OperationId | None = None,
        **others: Any,
    ) -> bool:
        """Return whether only the register may write this; `others` have no say."""
        is_checked = create or etag is not None or operation_id is not None
        return (
            is_checked or self._settings.type == "counter" or self._plans.write_of(consistency, concurrency, w).strong
        )


def _elements(given: Iterable[str]) -> list[str]:
    """Return elements of a set as a list; one may stand for itself."""
    return [given] if isinstance(given, str) else list(given)
