"""`ModelStore`: a store whose values are instances of a model class. The conversion is in `model`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from kvclient import content as contents
from kvclient.errors import InvalidRequest, KvError
from kvclient.item import Item
from kvclient.model import Model
from kvclient.ops.locks.lock import is_lock
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.transactions.transact import KeySteps
from kvclient.ops.updates.update_queue import UpdateQueue
from kvclient.options import Options
from kvclient.state.session import SessionVersions
from kvclient.store import Store
from kvclient.store.base import name_class_after, name_methods_after
from kvclient.store.presentation import presenting
from kvclient.transaction import Operations, Put


@dataclass
class _Default:
    """Wraps the `default` argument of `update`, to show that it is already a model instance and needs no conversion."""

    value: Any


@presenting
class ModelStore(Store):
    """A store whose values are instances of a model class, as returned by `kv.store(name, model=...)`.

    The value of a lock's key is not converted to the model, and scans that return values skip such keys.
    """

    def __init__(
        self,
        context: ClientContext,
        updates: UpdateQueue,
        name: str,
        options: Options,
        seen: SessionVersions,
        model: Model,
    ) -> None:
        super().__init__(context, updates, name, options, seen)
        self._model = model
        self._defaults.to_json = model.to_json

    def _present(self, item: Item) -> Item:
        return self._model.typed(item)

    def scan(self, prefix: str = "", **options: Any) -> AsyncIterator[Item]:
        """Run `Store.scan`, without the keys of held locks."""
        items = super().scan(prefix, **options)  # validates the arguments at once
        return items if options.get("internal") else self._without_locks(items, prefix, options)

    async def _without_locks(
        self, items: AsyncIterator[Item], prefix: str, options: dict[str, Any]
    ) -> AsyncIterator[Item]:
        """Yield the `items` of a scan, skipping the keys of held locks.

        Skipped keys use up part of the scan's `limit`, so further scans fetch as many items as were skipped.
        """
        while True:
            count = 0
            locks = 0
            last = ""
            async for item in items:
                count = count + 1
                last = item.key
                if self._is_lock(item):
                    locks += 1
                else:
                    yield item
            if not locks or count != options.get("limit"):
                return
            options = options | {"limit": locks, "before" if options.get("reverse") else "after": last}
            items = super().scan(prefix, **options)

    async def _read_listed(self, keys: list[str], **options: Any) -> Mapping[str, Item | KvError | None]:
        found = await super()._read_listed(keys, **options)
        return {key: None if isinstance(each, Item) and self._is_lock(each) else each for key, each in found.items()}

    def _is_lock(self, item: Item) -> bool:
        """Return whether `item` is a held lock, and not an instance of the store's model that only looks like one."""
        return is_lock(item) and not self._model.keeps_fields(item.raw)

    async def update(self, key: str, function: Callable[[Any], Any], *, default: Any = None, **options: Any) -> Item:
        """Run `Store.update` with a function that takes and returns an instance of the model.

        The stored fields that the model does not know are carried over.
        """

        def on_plain(value: Any) -> Any:
            if isinstance(value, _Default):
                return self._model.to_json(function(value.value))
            if isinstance(value, bytes):
                raise InvalidRequest(
                    f"the value of {key!r:.80} is bytes, not a {self._model.name}: replace it with put"
                )
            stored = msgspec.json.encode(value)
            made = self._model.to_json(function(self._model.from_json(key, stored)))
            return contents.RawJson(self._model.with_unknown_fields(stored, made.encode()).decode())

        return await self._plain().update(key, on_plain, default=_Default(default), **options)

    def _plain(self) -> Store:
        return Store(self._context, self._updates, self._name, self._options, self._seen)

    def _part(self, label: Any, operations: Operations = ()) -> KeySteps:
        if isinstance(label, tuple) and label[:1] != (self._name,):
            return super()._part(label, operations)
        plain = [
            replace(each, value=self._model.to_json(each.value)) if isinstance(each, Put) else each
            for each in (operations if isinstance(operations, Sequence) else (operations,))
        ]
        part = super()._part(label, plain)
        part.carry_over = self._carry_over
        return part

    def _carry_over(self, old: bytes, new: bytes) -> bytes:
        """Return the content `new` with the fields of the content `old` that the model does not know."""
        if not contents.is_json(old):
            return new
        made = self._model.with_unknown_fields(contents.payload(old), contents.payload(new))
        return contents.encode(contents.RawJson(made.decode()))


name_methods_after(Store, ModelStore)
name_class_after("Store", ModelStore)
