"""The saver's keys and stored forms, which docs/development/formats.md describes.

A *record* holds a checkpoint, or all writes of a task, in one key. Data that is large goes into a *blob*, an immutable
byte string in one or more keys. A blob is written before the first record that refers to it, and deleted after the last
one, so a crash cannot leave a partial record. Its *owner* is the checkpoint for which it was written.

Every key contains its thread id in braces, so that a store with `hash_tags` keeps a thread in one partition.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import batched, groupby, islice
from math import ceil
from typing import Any, Final, NamedTuple

import msgspec

from kvclient import sync
from kvclient.errors import KvError
from kvclient.integrations._common import key_part, read_many
from kvclient.item import Item

CHECKPOINTS: Final = "langgraph:checkpoint/"
WRITES: Final = "langgraph:writes/"
BLOBS: Final = "!blobs/"
"""Follows the prefix of a thread's writes, so that `delete_thread` of release 0.5 deletes the blobs too."""
PART_BYTES_MAX: Final = 256 * 1024
PAGE_MIN: Final = 8
PAGE_MAX: Final = 256
BATCH_MAX: Final = 64
"""The number of checkpoints that are held together with all their writes, and of keys that are copied together."""

Config = Any
"""LangChain's `RunnableConfig`."""
Serialized = tuple[str, bytes]
"""The name of an encoding and the bytes, as LangGraph's serializers return them."""
Writes = dict[int, tuple[str, Serialized]]
"""The channel and value of each write by position. Special writes, such as errors, have negative positions."""

UNREADABLE: Final[Serialized] = ("a large value, which needs kvclient 0.6 or later", b"\xc1")
"""Replaces data that has moved to a blob. Release 0.5 ignores unknown fields, but its serializer raises on this."""


class MissingData(KvError):
    """Part of a checkpoint was deleted."""


class Blob(msgspec.Struct, frozen=True):
    """A reference to a blob in the namespace of its record."""

    owner: str
    digest: str
    parts: int
    size: int
    encoding: str

    def holds(self, value: Serialized) -> bool:
        return (self.encoding, self.digest) == (value[0], sha256(value[1]).hexdigest())


class Place(NamedTuple):
    """A thread, and one of its checkpoint namespaces."""

    thread_id: str
    namespace: str

    @classmethod
    def of(cls, config: Config) -> Place:
        return cls(str(config["configurable"]["thread_id"]), config["configurable"].get("checkpoint_ns") or "")

    def config(self, checkpoint_id: str) -> Config:
        place = {"thread_id": self.thread_id, "checkpoint_ns": self.namespace, "checkpoint_id": checkpoint_id}
        return {"configurable": place}

    def checkpoints(self) -> str:
        return prefix(CHECKPOINTS, *self)

    def writes(self, *checkpoint_id: str) -> str:
        return prefix(WRITES, *self, *checkpoint_id)

    def blob_keys(self, blob: Blob) -> list[str]:
        stem = f"{prefix(WRITES, self.thread_id)}{BLOBS}{key_part(self.namespace)}/{key_part(blob.owner)}/{blob.digest}"
        return [f"{stem}/{part + 1}-of-{blob.parts}" for part in range(blob.parts)]


class Saved(msgspec.Struct, omit_defaults=True):
    """The record of a checkpoint."""

    thread_id: str
    namespace: str
    id: str
    parent_id: str | None
    checkpoint: Serialized
    metadata: Serialized
    channels: dict[str, Blob] = {}
    """The values of the large channels."""
    rest: Serialized | Blob | None = None
    """The checkpoint without those values. If it is set, `checkpoint` is UNREADABLE."""

    @property
    def place(self) -> Place:
        return Place(self.thread_id, self.namespace)

    @property
    def key(self) -> str:
        return self.place.checkpoints() + self.id


class Task(msgspec.Struct, omit_defaults=True):
    """The record of a task's writes."""

    id: str
    path: str
    writes: Writes
    blob: Blob | None = None
    """The writes, if they do not fit into the record. `writes` then holds UNREADABLE."""


encode: Final = msgspec.msgpack.encode


def decode[Record: (Saved, Task)](item: Item, kind: type[Record]) -> Record:
    try:
        return msgspec.msgpack.decode(item.raw, type=kind)
    except msgspec.DecodeError as error:
        raise KvError(f"the value of {item.key!r:.200} was not written by KvnodeSaver ({error}): delete it") from error


def prefix(kind: str, thread_id: object, *parts: str) -> str:
    """Return the start of a thread's keys of one kind, such as "langgraph:checkpoint/{thread}/namespace/"."""
    return f"{kind}{{{key_part(str(thread_id))}}}/" + "".join(f"{key_part(part)}/" for part in parts)


def id_of(checkpoint_key: str) -> str:
    """Return the checkpoint's id, which follows the kind, the thread and the namespace in its key."""
    return checkpoint_key.split("/", 3)[3]


def owner_of(key: str) -> tuple[str, str]:
    """Return the namespace and the checkpoint id in the key of a task or a blob, as `key_part` has encoded them."""
    namespace, checkpoint_id, _ = key.split("/", 2)[2].removeprefix(BLOBS).split("/", 2)
    return namespace, checkpoint_id


class Records:
    """Reads and writes records and blobs, without interpreting LangGraph's data."""

    def __init__(self, kv: sync.Kv) -> None:
        self.kv = kv

    def keys(self, start: str, **options: Any) -> Iterator[str]:
        return (item.key for item in self.kv.scan(start, values=False, complete=True, **options))

    def read(self, key: str) -> Saved | None:
        """Return the checkpoint under `key`, or None."""
        item = self.kv.get(key)
        return None if item is None else decode(item, Saved)

    def latest(self, start: str) -> Saved | None:
        """Return the last checkpoint with the prefix `start`, or None."""
        found = list(self.kv.scan(start, reverse=True, limit=1, complete=True))
        return decode(found[0], Saved) if found else None

    def batches(self, keys: Iterable[str], first: int = PAGE_MIN) -> Iterator[list[Saved]]:
        """Yield the checkpoints under `keys` that exist. Batches grow from `first` keys, so stopping early is cheap."""
        unread = iter(keys)
        size = first
        while batch := list(islice(unread, size)):
            yield [decode(item, Saved) for item in read_many(self.kv, batch).values() if item is not None]
            size = min(4 * size, BATCH_MAX)

    def task_items(self, place: Place, checkpoint_ids: Iterable[str]) -> Iterator[tuple[str, Item]]:
        """Yield (checkpoint id, record) for each task of these checkpoints. One scan reads the range between them."""
        ids = {key_part(checkpoint_id): checkpoint_id for checkpoint_id in checkpoint_ids}
        if not ids:
            return
        start = place.writes()
        before = start + max(owner + "0" for owner in ids)  # "0" follows "/"
        for item in self.kv.scan(start, after=start + min(ids), before=before, complete=True):
            if (owner := owner_of(item.key)[1]) in ids:
                yield ids[owner], item

    def with_tasks(self, checkpoints: list[Saved]) -> list[tuple[Saved, list[Item]]]:
        """Return each of `checkpoints` with the records of its tasks. It takes one scan for each place."""
        tasks: dict[Place, dict[str, list[Item]]] = defaultdict(dict)
        for saved in checkpoints:
            tasks[saved.place][saved.id] = []
        for place, by_id in tasks.items():
            for checkpoint_id, item in self.task_items(place, by_id):
                by_id[checkpoint_id].append(item)
        return [(saved, tasks[saved.place][saved.id]) for saved in checkpoints]

    def copy_writes(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy the blobs of a thread to another, and the records of its tasks."""
        source = prefix(WRITES, source_thread_id)
        target = prefix(WRITES, target_thread_id)
        items = self.kv.scan(source, complete=True)
        # A batch is unordered, so it must not hold a blob together with a record that refers to it.
        for _, of_one_kind in groupby(items, lambda item: item.key.startswith(source + BLOBS)):
            for batch in batched(of_one_kind, BATCH_MAX, strict=False):
                self.kv.put_many({target + item.key.removeprefix(source): item.raw for item in batch}, ttl="never")

    def descending(self, start: str, before: str = "") -> Iterator[Saved]:
        """Yield the checkpoints with the prefix `start`, last key first. Pages grow, so stopping early is cheap."""
        limit = PAGE_MIN
        while True:
            page = list(self.kv.scan(start, before=before, reverse=True, limit=limit, complete=True))
            yield from (decode(item, Saved) for item in page)
            if len(page) < limit:
                return
            fitting = PAGE_MAX * PART_BYTES_MAX // max(len(item.raw) for item in page)
            before = page[-1].key
            limit = max(1, min(4 * limit, PAGE_MAX, fitting))

    def ancestors(self, saved: Saved) -> Iterator[Saved]:
        """Yield a checkpoint's parent, the parent of that one, and so on, as far as they exist."""
        start = saved.place.checkpoints()
        seen = {saved.id}
        older = self.descending(start, saved.key)
        while (wanted := saved.parent_id) and wanted not in seen:
            seen.add(wanted)
            parent = next((each for each in older if each.id <= wanted), None)
            if parent is None or parent.id != wanted:  # ids come from clocks, so they may be out of order
                parent = self.read(start + wanted)
                older = self.descending(start, start + wanted)
            if parent is None:
                return
            yield parent
            saved = parent

    def write_blob(self, place: Place, owner: str, value: Serialized) -> Blob:
        encoding, data = value
        size = len(data)
        parts = ceil(size / min(PART_BYTES_MAX, self.kv.value_bytes_max))
        blob = Blob(owner, sha256(data).hexdigest(), parts, size, encoding)
        pieces = (bytes(data[size * part // parts : size * (part + 1) // parts]) for part in range(parts))
        self.kv.put_many(dict(zip(place.blob_keys(blob), pieces, strict=True)), ttl="never")
        return blob

    def read_blobs(self, place: Place, blobs: Iterable[Blob]) -> list[Serialized]:
        """Read `blobs` concurrently. Raises MissingData."""
        wanted = [(blob.encoding, place.blob_keys(blob)) for blob in blobs]
        if not wanted:
            return []
        parts = {}
        for key, item in read_many(self.kv, (key for _, keys in wanted for key in keys)).items():
            if item is None:
                raise MissingData(
                    f"the key {key!r}, which holds part of a checkpoint, was deleted or evicted: restore it from a"
                    " backup, or delete the thread"
                )
            parts[key] = item.raw
        return [(encoding, b"".join(parts[key] for key in keys)) for encoding, keys in wanted]

    def inline_part(self, saved: Saved) -> Serialized:
        """Return a checkpoint without the values of its large channels."""
        if isinstance(saved.rest, Blob):
            return self.read_blobs(saved.place, [saved.rest])[0]
        return saved.rest or saved.checkpoint

    def pack_task(self, place: Place, checkpoint_id: str, task: Task) -> bytes:
        """Encode the record of `task`, after storing its writes as a blob if they do not fit."""
        if len(value := encode(task)) <= self.kv.value_bytes_max:
            return value
        blob = self.write_blob(place, checkpoint_id, ("writes", encode(task.writes)))
        return encode(Task(task.id, task.path, {0: ("", UNREADABLE)}, blob))

    def unpack_task(self, place: Place, item: Item) -> Task:
        task = decode(item, Task)
        if task.blob is not None:
            task.writes = msgspec.msgpack.decode(self.read_blobs(place, [task.blob])[0][1], type=Writes)
        return task
