"""A checkpoint saver for LangGraph; see docs/how-to/use-langgraph.md, and docs/development/formats.md for its keys.

As in LangGraph's Postgres saver, a large channel's value is stored once for each version. A checkpoint finds that value
through its parent and not by the version, because two forks of a thread use the same integer versions.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final

from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    SerializerProtocol,
    get_checkpoint_id,
    get_checkpoint_metadata,
)

from kvclient.errors import EtagMismatch, InvalidRequest
from kvclient.integrations._common import chosen_options, connect, in_thread, key_part
from kvclient.integrations._workers import to_thread
from kvclient.integrations.langgraph._history import delta_history, large_values, ordered_writes
from kvclient.integrations.langgraph._pruning import delete_runs, keep_latest
from kvclient.integrations.langgraph._records import (
    CHECKPOINTS,
    PAGE_MIN,
    UNREADABLE,
    WRITES,
    Blob,
    Config,
    MissingData,
    Place,
    Records,
    Saved,
    Serialized,
    Task,
    decode,
    encode,
    id_of,
    prefix,
)
from kvclient.integrations.langgraph._versions import next_version, with_plain_versions
from kvclient.item import Item
from kvclient.transaction import Check, Put

INLINE_BYTES_MAX: Final = 32 * 1024
"""The size up to which a channel's serialized value is stored in each checkpoint."""
LOADS_MAX: Final = 100
"""The number of times that the latest checkpoint is looked up, if each is pruned before it has been read."""
_TRANSACTION_OVERHEAD_BYTES: Final = 4096
MERGES_MAX: Final = 100
"""The number of times that the writes of a task are merged with concurrent ones before `EtagMismatch` is raised."""
DELETES_MAX: Final = 3
"""The number of times that a thread's data is deleted, if a run keeps saving checkpoints."""
_FIXED_OPTIONS: Final = {"consistency": "strong", "ttl": "never", "max_age": 0}
_log = logging.getLogger(__name__)


class KvnodeSaver(BaseCheckpointSaver):
    """A LangGraph checkpoint saver that stores checkpoints in a kvnode cluster. It supports `invoke` and `ainvoke`.

    All reads and writes are strong, and nothing expires. A failure of the cluster raises a `KvError`. The calls that
    delete or copy are not atomic, and are safe to repeat.
    """

    def __init__(self, url: str = "", *, serde: SerializerProtocol | None = None) -> None:
        """Create the saver, which connects at its first call. Without a `url`, it reads KVNODE_URL."""
        super().__init__(serde=serde)
        given = chosen_options(url)
        for name, value in _FIXED_OPTIONS.items():
            if given.get(name, value) != value:
                raise InvalidRequest(f"checkpoints need {name}={value}, not {given[name]}: remove it from the URL")
        self._kv = connect(url)
        self._records = Records(self._kv)
        self._has_warned = False

    @property
    def _blocking(self) -> KvnodeSaver:
        return self

    def get_tuple(self, config: Config) -> CheckpointTuple | None:
        """Return the checkpoint that `config` names, or the latest of its thread and namespace, or None."""
        for saved in self._candidates(config):
            tasks = [item for _, item in self._records.task_items(saved.place, [saved.id])]
            if (loaded := self._to_tuple(saved, tasks)) is not None:
                return loaded
        return None

    def list(
        self,
        config: Config | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002
        before: Config | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Iterate over the checkpoints that `config` selects and whose metadata contains `filter`, latest first."""
        keys = self._select(config["configurable"] if config else {}, before and get_checkpoint_id(before))
        limit = None if limit is None else max(limit, 0)
        matching = (
            [saved for saved in batch if not filter or _contains(self._metadata(saved), filter)]
            for batch in self._records.batches(keys, first=min(limit or PAGE_MIN, PAGE_MIN))
        )
        return islice(self._readable(chain.from_iterable(map(self._records.with_tasks, matching))), limit)

    def put(
        self, config: Config, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> Config:
        """Store a checkpoint with all its channels, and return the config that names it."""
        place = Place.of(config)
        dump = self.serde.dumps_typed
        checkpoint = with_plain_versions(checkpoint)
        saved = Saved(
            thread_id=place.thread_id,
            namespace=place.namespace,
            checkpoint=dump(checkpoint),
            metadata=dump(get_checkpoint_metadata(config, metadata)),
            id=checkpoint["id"],
            parent_id=get_checkpoint_id(config),
        )
        large = self._take_large_values(saved, checkpoint)
        shared, parent_check = self._shared_blobs(saved, checkpoint, large, new_versions)
        for channel, value in large.items():
            saved.channels[channel] = shared.get(channel) or self._records.write_blob(place, saved.id, value)
        bytes_max = self._transaction_bytes_max() if shared else self._kv.value_bytes_max
        if len(encode(saved)) > bytes_max:
            saved.rest = self._records.write_blob(place, saved.id, self._records.inline_part(saved))
            saved.checkpoint = UNREADABLE
        if shared and self._put_while_parent_exists(saved, parent_check, bytes_max):
            return place.config(saved.id)
        for channel in shared:  # the checkpoint needs blobs of its own after all
            saved.channels[channel] = self._records.write_blob(place, saved.id, large[channel])
        self._kv.put(saved.key, encode(saved), ttl="never")
        return place.config(saved.id)

    def put_writes(self, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        """Store a task's writes atomically. A repeated write is ignored, unless it is an error, interrupt or resume."""
        place = Place.of(config)
        checkpoint_id = config["configurable"]["checkpoint_id"]
        key = place.writes(checkpoint_id) + key_part(task_id)
        new = {
            WRITES_IDX_MAP.get(channel, position): (channel, self.serde.dumps_typed(value))
            for position, (channel, value) in enumerate(writes)
        }
        current: Item | None = None
        for merges in range(MERGES_MAX + 1):
            old = {} if current is None else self._records.unpack_task(place, current).writes
            merged = old | {position: write for position, write in new.items() if position < 0 or position not in old}
            value = self._records.pack_task(place, checkpoint_id, Task(task_id, task_path, merged))
            try:
                etag = None if current is None else current.etag
                self._kv.put(key, value, create=current is None, etag=etag, ttl="never")
                return
            except EtagMismatch as mismatch:
                if merges == MERGES_MAX:
                    raise
                current = mismatch.current

    def get_delta_channel_history(
        self, *, config: Config, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Return the last snapshot of each `DeltaChannel` before a checkpoint, and its writes since, in a few scans."""
        if not channels or (saved := next(self._candidates(config), None)) is None:
            return {channel: {"writes": []} for channel in channels}
        return delta_history(self._records, self.serde, saved, channels)

    def get_next_version(self, current: Any, channel: None) -> Any:
        """Return the channel version after `current`: a string if that is one, and otherwise a number."""
        return next_version(current)

    def delete_thread(self, thread_id: str) -> None:
        """Delete a thread's checkpoints and writes, in all namespaces."""
        self._kv.delete_prefix(prefix(CHECKPOINTS, thread_id))
        for _ in range(DELETES_MAX):
            self._kv.delete_prefix(prefix(WRITES, thread_id))
            # A checkpoint that a run has saved meanwhile may have just lost its values.
            if not self._kv.delete_prefix(prefix(CHECKPOINTS, thread_id)):
                return

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints of these runs with their writes. This reads the checkpoints of all threads.

        A checkpoint stays if another run's `DeltaChannel` is rebuilt from it. The call then deletes the others, and
        raises InvalidRequest.
        """
        wanted = set(map(str, _listed("run_ids", run_ids)))
        if wanted and (kept := delete_runs(self._records, self.serde, wanted)):
            error = InvalidRequest(
                f"checkpoints of the runs {sorted(kept)!r:.200} stay, because later runs rebuild a DeltaChannel from"
                " them: delete those runs too, or the thread"
            )
            error.outcome = "partial"
            raise error

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy all checkpoints and writes of a thread to another."""
        checkpoints = sorted(self._records.keys(prefix(CHECKPOINTS, source_thread_id)), key=id_of)
        # No checkpoint may appear without its data or its ancestors, so the checkpoints come last, one at a time.
        self._records.copy_writes(source_thread_id, target_thread_id)
        for saved in chain.from_iterable(self._records.batches(checkpoints)):
            saved.thread_id = str(target_thread_id)
            self._kv.put(saved.key, encode(saved), ttl="never")

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Delete checkpoints of the given threads.

        The strategy "delete" removes the threads entirely. "keep_latest" keeps only what the latest state of each
        namespace needs, and nothing of the subgraph calls that have ended. It skips threads with a `DeltaChannel`.
        """
        if strategy not in ("keep_latest", "delete"):
            raise InvalidRequest(f"strategy must be 'keep_latest' or 'delete', not {strategy!r:.80}")
        for thread_id in _listed("thread_ids", thread_ids):
            if strategy == "delete":
                self.delete_thread(thread_id)
            elif not keep_latest(self._records, self.serde, thread_id) and not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "threads with a DeltaChannel, such as %.80r, are not pruned, because a concurrent run could lose"
                    " the channel's value: free their space with delete_thread",
                    thread_id,
                )

    aget_tuple = in_thread(get_tuple)
    aget_delta_channel_history = in_thread(get_delta_channel_history)
    aput = in_thread(put)
    aput_writes = in_thread(put_writes)
    adelete_thread = in_thread(delete_thread)
    adelete_for_runs = in_thread(delete_for_runs)
    acopy_thread = in_thread(copy_thread)
    aprune = in_thread(prune)

    async def alist(
        self,
        config: Config | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002
        before: Config | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        """Iterate as `list` does, without blocking the event loop."""
        found = await to_thread(self._kv, self.list, config, filter=filter, before=before, limit=limit)
        while (each := await to_thread(self._kv, lambda: next(found, None))) is not None:
            yield each

    def _candidates(self, config: Config) -> Iterator[Saved]:
        """Yield the checkpoint that `config` names. If it names none, yield the latest one at each request."""
        start = Place.of(config).checkpoints()
        if checkpoint_id := get_checkpoint_id(config):
            if (saved := self._records.read(start + checkpoint_id)) is not None:
                yield saved
            return
        for _ in range(LOADS_MAX):
            if (saved := self._records.latest(start)) is None:
                return
            yield saved
        raise MissingData(f"the latest checkpoint of {start!r} was deleted {LOADS_MAX} times during a read: try again")

    def _select(self, wanted: Mapping[str, Any], before_id: str | None) -> Iterable[str]:
        """Return the keys of the checkpoints that match `wanted` and precede `before_id`, latest first.

        `wanted` may name a thread, a namespace and a checkpoint id. A missing field matches every checkpoint.
        """
        thread_id, namespace, only_id = map(wanted.get, ("thread_id", "checkpoint_ns", "checkpoint_id"))
        keys: Iterable[str]
        if thread_id is None or namespace is None:
            keys = self._records.keys(CHECKPOINTS if thread_id is None else prefix(CHECKPOINTS, thread_id))
            keys = (key for key in keys if namespace is None or key.split("/")[2] == key_part(namespace))
            keys = sorted(keys, key=id_of, reverse=True)
        else:
            start = prefix(CHECKPOINTS, thread_id, namespace)
            bound = {"before": start + before_id} if before_id else {}
            keys = [start + only_id] if only_id else self._records.keys(start, reverse=True, **bound)
        return (
            key for key in keys if (not only_id or id_of(key) == only_id) and (not before_id or id_of(key) < before_id)
        )

    def _metadata(self, saved: Saved) -> CheckpointMetadata:
        return self.serde.loads_typed(saved.metadata)

    def _readable(self, found: Iterable[tuple[Saved, Sequence[Item]]]) -> Iterator[CheckpointTuple]:
        """Load checkpoints, except those that lack data, as after `delete_thread` during a run."""
        reported = set()
        for saved, tasks in found:
            try:
                if (loaded := self._to_tuple(saved, tasks)) is not None:
                    yield loaded
            except MissingData as error:
                if saved.thread_id not in reported:
                    _log.warning("skipping incomplete checkpoints of thread %.80r: %s", saved.thread_id, error)
                reported.add(saved.thread_id)

    def _to_tuple(self, saved: Saved, task_items: Sequence[Item]) -> CheckpointTuple | None:
        """Load a checkpoint's values and writes. Return None if they are missing because it has just been deleted."""
        records = self._records
        place = saved.place
        try:
            tasks = [records.unpack_task(place, item) for item in task_items]
            checkpoint = self.serde.loads_typed(records.inline_part(saved))
            if saved.channels:
                checkpoint["channel_values"].update(large_values(records, self.serde, saved, saved.channels))
        except MissingData:
            if self._kv.exists(saved.key):
                raise
            return None
        parent = place.config(saved.parent_id) if saved.parent_id else None
        writes = ordered_writes(self.serde, tasks)
        return CheckpointTuple(place.config(saved.id), checkpoint, self._metadata(saved), parent, writes)

    def _take_large_values(self, saved: Saved, checkpoint: Checkpoint) -> dict[str, Serialized]:
        """Remove the values of the large channels from `saved`, and return them."""
        if len(saved.checkpoint[1]) <= INLINE_BYTES_MAX:
            return {}
        values = checkpoint["channel_values"]
        dump = self.serde.dumps_typed
        dumped = ((name, dump(value)) for name, value in values.items())
        large = {name: serialized for name, serialized in dumped if len(serialized[1]) > INLINE_BYTES_MAX}
        if large:
            small = {name: value for name, value in values.items() if name not in large}
            saved.rest = dump({**checkpoint, "channel_values": small})
            saved.checkpoint = UNREADABLE
        return large

    def _shared_blobs(
        self, saved: Saved, checkpoint: Checkpoint, large: Mapping[str, Serialized], new_versions: ChannelVersions
    ) -> tuple[dict[str, Blob], dict[str, Check]]:
        """Return the parent's blobs that hold values of `large`, and the condition under which they still exist."""
        if not large or not saved.parent_id or saved.parent_id == saved.id:
            return {}, {}
        if (item := self._kv.get(saved.place.checkpoints() + saved.parent_id)) is None:
            return {}, {}
        parent = decode(item, Saved)
        try:
            versions = self.serde.loads_typed(self._records.inline_part(parent))["channel_versions"]
        except MissingData:
            return {}, {}
        # Equal values may differ in their bytes, for example if they are encrypted.
        unchanged = {name for name, _ in versions.items() & checkpoint["channel_versions"].items()} - set(new_versions)
        shared = {
            name: blob
            for name, blob in parent.channels.items()
            if name in large and blob.size == len(large[name][1]) and (name in unchanged or blob.holds(large[name]))
        }
        return shared, {item.key: Check(item.etag)}

    def _put_while_parent_exists(self, saved: Saved, parent_check: Mapping[str, Check], bytes_max: int) -> bool:
        """Store a checkpoint that shares its parent's blobs. Return False if that is not possible."""
        if len(record := encode(saved)) > bytes_max:
            return False
        try:
            self._kv.transact({saved.key: Put(record, ttl="never"), **parent_check})
        except EtagMismatch:  # a prune may have deleted the parent with its blobs
            return False
        return True

    def _transaction_bytes_max(self) -> int:
        return self._kv.value_bytes_max // 2 - _TRANSACTION_OVERHEAD_BYTES


def _contains(metadata: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    """Compare whole fields. With Postgres's `@>`, a filter such as `{"parents": {}}` would match every checkpoint."""
    return all(metadata.get(name) == value for name, value in wanted.items())


def _listed(name: str, ids: Sequence[str]) -> Sequence[str]:
    if isinstance(ids, str):  # each character would count as an id
        raise InvalidRequest(f"{name} must be a list of ids, not the string {ids!r:.80}")
    return ids
