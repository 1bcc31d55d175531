"""Dapr's configuration API: read a store's values as text, and subscribe to their changes.

A subscription is built on the client's key and prefix watches (R80, R108). As in Dapr, it reports only changes. A
caller misses no change if it subscribes first and then reads the values. That holds because the subscription's id is
sent only after the watches have read the current state, and because a get is strong by default.

Dapr's SDKs do not subscribe again when a stream ends, so an established subscription waits through an outage of the
cluster. Nothing is queued for a slow subscriber: its watches pause, and then skip to the latest state.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from kvclient import Consistency, InternalError, KvError
from kvnode.dapr import errors
from kvnode.dapr.errors import RETRY_AFTER_S, Call, Kind, StateError
from kvnode.dapr.options import ITEMS_MAX, check_key
from kvnode.dapr.settings import SEPARATOR
from kvnode.dapr.state import PAGE_LIMIT_MAX, Reserve, StateStore

SUBSCRIPTIONS_MAX = 256
WATCHES_MAX = 4096
"""Maximum number of keys that a gateway watches for all its subscriptions. Watching a whole store counts as one."""
RETRY_S = 0.5
_TOO_MANY_KEYS = f"the store has more than {ITEMS_MAX} keys: name the keys, or give the configuration its own store"


class Setting(NamedTuple):
    """One configuration item. All fields are empty for a key that has been deleted or has expired."""

    value: str = ""
    version: str = ""
    """The key's ETag."""
    metadata: Mapping[str, str] = {}


Send = Callable[[str, Mapping[str, Setting]], Awaitable[None]]
"""A callback that sends one message to a subscriber, given the subscription's id and the changed items by key."""
Feed = AsyncGenerator[dict[str, Setting]]
"""An async generator of the changes to one watched key or store. Each result maps the changed keys to their items.

The first result is an empty dictionary, which signals that the generator has read the current state.
"""


async def get(
    store: StateStore, keys: Sequence[str], consistency: Consistency | None, reserve: Reserve
) -> dict[str, Setting]:
    """Read the configuration items `keys`, or all items if `keys` is empty, and return them by key.

    Missing keys are omitted. Raises StateError if any key cannot be read.
    """
    store = store.with_latest_sibling().with_consistency(consistency or "strong")
    try:
        keys = list(dict.fromkeys(keys)) or await _all_keys(store)
        settings = {}
        for key, entry in zip(keys, await store.get_many(keys, reserve=reserve), strict=True):
            if isinstance(entry, StateError):
                raise entry
            if entry is not None:
                settings[key] = _setting(entry.data, entry.etag, is_json=entry.is_json)
    except StateError as error:
        if error.call is None:
            raise
        raise errors.make_error(
            error.kind, Call.GET_CONFIGURATION, store.name, "", error.detail, retry_after_s=error.retry_after_s
        ) from error
    return settings


async def _all_keys(store: StateStore) -> list[str]:
    keys, token = await store.keys(limit=PAGE_LIMIT_MAX)
    while token and len(keys) <= ITEMS_MAX:
        page, token = await store.keys(limit=PAGE_LIMIT_MAX, token=token)
        keys += page
    if len(keys) > ITEMS_MAX:
        raise errors.malformed(_TOO_MANY_KEYS)
    return keys


def _setting(data: bytes, etag: str, *, is_json: bool) -> Setting:
    """Convert a stored value to a configuration item, whose value must be text.

    A JSON string loses its quotes, and data that is not Unicode text is encoded in base64.
    """
    try:
        text = data.decode()
        if is_json and text.lstrip().startswith('"'):
            text = json.loads(text)
            text.encode()  # JSON can escape a lone surrogate, which protobuf rejects.
    except ValueError:
        return Setting(base64.b64encode(data).decode(), etag, {"encoding": "base64"})
    return Setting(text, etag)


class Subscriptions:
    """The open subscriptions to configuration changes on one gateway. They are held only in memory."""

    def __init__(self) -> None:
        self._ends: dict[tuple[str, str], asyncio.Event] = {}
        """For each (store name, subscription id), the event that is set to end that subscription."""
        self._watches = 0
        self._is_closed = False

    async def serve(self, store: StateStore, keys: Sequence[str], send: Send) -> None:
        """Run one subscription until `end` is called for it. Raises StateError if the subscription fails.

        The callback `send` first receives the id of the new subscription, and then each change of `keys`. If `keys` is
        empty, the subscription covers the whole store.
        """
        names = {key: check_key(store.name, store.settings.key_prefix, key) for key in keys}
        self._check_room(len(names) or 1)
        feeds = [_follow_key(store, key, name) for key, name in names.items()] or [_follow_store(store)]
        identifier = str(uuid.uuid4())
        ended = asyncio.Event()
        stream = _Stream(identifier, send, len(feeds))
        self._ends[store.name, identifier] = ended
        self._watches += len(feeds)
        tasks = [asyncio.create_task(work) for work in (ended.wait(), *map(stream.forward, feeds))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        except KvError as error:
            raise errors.failed(Call.SUBSCRIBE, store.name, "", error) from error
        finally:
            del self._ends[store.name, identifier]
            self._watches -= len(feeds)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        self._check_open()

    def end(self, store: str, identifier: str) -> bool:
        """End a subscription. Return whether it existed."""
        ended = self._ends.get((store, identifier))
        if ended is not None:
            ended.set()
        return ended is not None

    def close(self) -> None:
        """Fail all subscriptions and reject new ones, so that they do not delay the gateway's shutdown."""
        self._is_closed = True
        for ended in self._ends.values():
            ended.set()

    def _check_open(self) -> None:
        if self._is_closed:
            text = "the gateway is shutting down: subscribe again, and then get the current values"
            raise StateError(Kind.UNAVAILABLE, text, retry_after_s=RETRY_AFTER_S)

    def _check_room(self, watches: int) -> None:
        self._check_open()
        if watches > WATCHES_MAX:
            raise errors.malformed(f"a subscription may name {WATCHES_MAX} keys, not {watches}: subscribe to all keys")
        if len(self._ends) >= SUBSCRIPTIONS_MAX or self._watches + watches > WATCHES_MAX:
            text = (
                f"overloaded: the gateway has {len(self._ends)} subscriptions to {self._watches} keys, and allows"
                f" {SUBSCRIPTIONS_MAX} to {WATCHES_MAX} keys; unsubscribe, or use another gateway"
            )
            raise StateError(Kind.UNAVAILABLE, text, retry_after_s=RETRY_AFTER_S)


class _Stream:
    """Merges the changes of all keys of one subscription into a single stream of messages to the subscriber.

    The first message holds only the subscription's id.
    """

    def __init__(self, identifier: str, send: Send, feeds: int) -> None:
        self._identifier = identifier
        self._send = send
        self._starting = feeds
        self._announced = asyncio.Event()
        self._sending = asyncio.Lock()

    async def forward(self, feed: Feed) -> None:
        async with contextlib.aclosing(feed):
            await anext(feed)
            self._starting -= 1
            if not self._starting:
                await self._send(self._identifier, {})
                self._announced.set()
            await self._announced.wait()
            async for items in feed:
                async with self._sending:
                    await self._send(self._identifier, items)


async def _follow_key(store: StateStore, key: str, name: str) -> Feed:
    version: str | None = None
    while True:
        try:
            async for item in store.cluster_store.watch(name):
                setting = Setting() if item is None else _setting(item.raw, item.etag, is_json=item.is_json)
                if setting.version != version:  # A new watch repeats the current state.
                    yield {} if version is None else {key: setting}
                    version = setting.version
        except KvError as error:
            await _pause_or_raise(error, has_started=version is not None)


async def _follow_store(store: StateStore) -> Feed:
    prefix = store.settings.key_prefix
    has_started = False
    existing: set[str] = set()
    async with contextlib.aclosing(store.cluster_store.watch_prefix(prefix)) as watch:
        while True:
            try:
                name, item = await anext(watch)
            except KvError as error:
                await _pause_or_raise(error, has_started=has_started)
                continue
            if not name:
                has_started = True
                yield {}
                continue
            # The watch keeps a version for each key, including those of other applications.
            (existing.discard if item is None else existing.add)(name)
            if len(existing) > ITEMS_MAX:
                raise errors.malformed(_TOO_MANY_KEYS)
            key = name.removeprefix(prefix)
            if has_started and key and SEPARATOR not in key:
                yield {key: Setting() if item is None else _setting(item.raw, item.etag, is_json=item.is_json)}


async def _pause_or_raise(error: KvError, *, has_started: bool) -> None:
    if not (has_started and (error.retryable or isinstance(error, InternalError))):
        raise error
    await asyncio.sleep(RETRY_S)
