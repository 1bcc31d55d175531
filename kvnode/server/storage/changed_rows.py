"""Note which rows change between the snapshots of a continuous backup, so that it need not read the others (R263).

This is changed block tracking, for rows. The *follower*, `kvnode backup --follow`, labels each snapshot with a number,
its *mark*, and names the mark of the last snapshot that it has stored. If it has stored 1 and failed to store 2, then
snapshot 3 lists the changes since 1.

The list may have keys that have not changed, but it lacks none that has. Where that is not certain, there is no list.
Nothing here is durable, and a node without a follower notes nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvnode.server.storage import row_codec, row_delta
from kvnode.server.storage.group_commit import Group, GroupCommitter

CHANGES_BYTES_MAX: Final = 48 << 20
"""The memory that a list may take, in a node and in a follower. With more changes, the follower reads every key."""
CHANGES_KEY_OVERHEAD_BYTES: Final = 100
"""What each key counts, besides its length."""
FOLLOWERS_MAX: Final = 4
"""A further follower gets no lists, and so reads whole snapshots."""
_DELTA_PREFIX: Final = row_codec.meta_key(row_delta.PREFIX)


class _Changes:
    """The keys of the rows that have been written since the snapshot with `mark`."""

    def __init__(self, mark: int) -> None:
        self.mark = mark
        self.keys: dict[bytes, None] = {}
        """Unlike a set, this has the same order in every run of a simulation."""
        self._bytes = 0

    @property
    def is_overflowing(self) -> bool:
        return self._bytes > CHANGES_BYTES_MAX

    def add(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key not in self.keys:
                self.keys[key] = None
                self._bytes += len(key) + CHANGES_KEY_OVERHEAD_BYTES


class ChangedRows[Follower]:
    """The changes of one engine's rows, for each follower."""

    def __init__(self, groups: GroupCommitter) -> None:
        self._groups = groups
        self._open: dict[Follower, _Changes] = {}
        """For each follower, the changes since its latest snapshot."""
        self._listed: dict[Follower, _Changes] = {}
        """The changes that its latest snapshot has listed. They are needed again if it fails to store that one."""

    @property
    def followers(self) -> list[Follower]:
        """The followers whose changes are being noted."""
        return list(self._open)

    def on_snapshot(self, follower: Follower, mark: int, since: int) -> list[bytes] | None:
        """Return the keys that may differ between the snapshot `since` and one that is taken now, or None if unknown.

        The new snapshot gets `mark`, which the follower must not have used before.
        """
        changes = self._since(follower, since)
        self.forget(follower)
        if len(self._open) >= FOLLOWERS_MAX:
            return None
        self._open[follower] = self._begin(mark)
        self._groups.on_write = self._on_write
        if changes is None or changes.is_overflowing:
            return None
        self._listed[follower] = changes
        return list(changes.keys)

    def forget(self, follower: Follower) -> None:
        """Stop noting changes for `follower`."""
        self._open.pop(follower, None)
        self._listed.pop(follower, None)
        if not self._open:
            self._groups.on_write = None

    def _since(self, follower: Follower, mark: int) -> _Changes | None:
        latest = self._open.get(follower)
        if latest is None or latest.mark == mark:
            return latest
        earlier = self._listed.get(follower)
        if earlier is None or earlier.mark != mark:
            return None
        earlier.add(latest.keys)
        return earlier

    def _begin(self, mark: int) -> _Changes:
        changes = _Changes(mark)
        # A group that waits for room in the log has started, but the snapshot does not have its rows.
        if (group := self._groups.in_progress) is not None:
            changes.add(_row_keys(group))
        return changes

    def _on_write(self, group: Group) -> None:
        keys = _row_keys(group)
        for follower, changes in list(self._open.items()):
            changes.add(keys)
            if changes.is_overflowing:
                self.forget(follower)


def _row_keys(group: Group) -> list[bytes]:
    """Return the keys whose state `group` writes or removes. A delta changes the state without the row (R95)."""
    keys: list[bytes] = []
    for key in group.rows:
        if key < row_codec.META_PREFIX:
            keys.append(key)
        elif key.startswith(_DELTA_PREFIX):
            keys.append(row_delta.key_of(row_codec.meta_name(key)))
    return keys
