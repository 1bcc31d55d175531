"""Reads the writes of checkpoints, and the history from which LangGraph rebuilds a `DeltaChannel`.

Such a channel has a value only in occasional checkpoints, its *snapshots*. In between, its value results from the last
snapshot and the writes of all checkpoints since.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from langgraph.checkpoint.base import DeltaChannelHistory, PendingWrite, SerializerProtocol

from kvclient.integrations.langgraph._records import MissingData, Records, Saved, Task


def ordered_writes(serde: SerializerProtocol, tasks: Iterable[Task]) -> list[PendingWrite]:
    """Return the writes of one checkpoint's tasks, in the order in which LangGraph applies them."""
    return [
        (task.id, channel, serde.loads_typed(value))
        for task in sorted(tasks, key=lambda task: (task.path, task.id))
        for _, (channel, value) in sorted(task.writes.items())
    ]


def _back_to_snapshots(
    records: Records, serde: SerializerProtocol, saved: Saved, channels: set[str]
) -> Iterator[tuple[Saved, dict[str, Any], set[str]]]:
    """Yield each ancestor that some of `channels` need, with its inline values and those channels."""
    ancestors = records.ancestors(saved)
    while channels and (ancestor := next(ancestors, None)):
        values = serde.loads_typed(records.inline_part(ancestor))["channel_values"]
        yield ancestor, values, channels
        channels = channels - values.keys() - ancestor.channels.keys()


def delta_history(
    records: Records, serde: SerializerProtocol, saved: Saved, channels: Sequence[str]
) -> dict[str, DeltaChannelHistory]:
    """Return the last snapshot of each channel before `saved`, and its writes since."""
    place = saved.place
    history: dict[str, DeltaChannelHistory] = {channel: {"writes": []} for channel in channels}
    needed: dict[str, set[str]] = {}
    for ancestor, values, wanted in _back_to_snapshots(records, serde, saved, set(channels)):
        needed[ancestor.id] = wanted
        values.update(large_values(records, serde, ancestor, wanted & ancestor.channels.keys()))
        for channel in wanted & values.keys():
            history[channel]["seed"] = values[channel]
    tasks = defaultdict(list)
    for owner, item in records.task_items(place, needed):
        task = records.unpack_task(place, item)
        task.writes = {at: write for at, write in task.writes.items() if write[0] in needed[owner]}
        tasks[owner].append(task)
    if not records.kv.exists(saved.key):  # `delete_thread` deletes a checkpoint before its history
        raise MissingData(f"the checkpoint {saved.key!r} was deleted while it was being read: load the thread again")
    for owner in reversed(needed):
        for write in ordered_writes(serde, tasks[owner]):
            history[write[1]]["writes"].append(write)
    return history


def large_values(records: Records, serde: SerializerProtocol, saved: Saved, channels: Iterable[str]) -> dict[str, Any]:
    """Read the values of some large channels of a checkpoint."""
    blobs = {channel: saved.channels[channel] for channel in channels}
    return dict(zip(blobs, map(serde.loads_typed, records.read_blobs(saved.place, blobs.values())), strict=True))
