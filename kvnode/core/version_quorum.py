"""Counts the replies to the query that precedes a write to a majority, and finds the version to exceed (R178).

This is the first phase of a write in ABD (Attiya, Bar-Noy and Dolev). Two majorities share a replica, so a version
above all those of one majority is above every acknowledged majority write, whatever the clocks say.

For example, with W = 2 and the coordinator a, which has missed version 7:

    event                       won     the coordinator
    on_local(version 5)         False   asks b
    on_failed(b)                False   asks c
    on_digests(c, version 7)    True    gives the write a version above 7

One object counts for several keys with the same replicas, because a replica answers for all of them or for none. A
*digest* has a replica's versions of a key, but no value. Sets of nodes are bitmasks.
"""

from __future__ import annotations

from kvclient.wire.values import NO_VERSION, Version
from kvnode.core.eventual_write import is_unconfirmed
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import Digest
from kvnode.core.quorum import Voters


class VersionReplies:
    """Counts the replicas' replies to a query for versions, under one epoch of the cluster's membership."""

    def __init__(self, voters: Voters, count: int, local: int) -> None:
        """Start counting towards `count` replies. The first is that of the coordinator, whose bit is `local`."""
        self._voters = voters
        self._count = count
        self._replied = local
        self._failed = 0
        self._local: dict[bytes, bytes] = {}
        self.to_exceed: dict[bytes, list[Digest]] = {}
        """By key, the digests that a version from the coordinator's own state might fail to exceed. Usually empty."""

    def on_local(self, key: bytes, state: KeyState, digest: bytes) -> None:
        """Add a key to the query, with the coordinator's own durable `state` and its `digest`."""
        self._local[key] = digest
        # `new_version` builds only on what is committed, but the client of a proposal may already have its reply.
        if state.accepted_ballot or has_write_intent(state):
            self.to_exceed[key] = [Digest(digest)]

    def on_digests(self, replica: int, digests: list[bytes | None]) -> None:
        """Count a reply, which has a digest for each key, in order. Raises ValueError if it is malformed."""
        if len(digests) != len(self._local):
            raise ValueError(f"the reply has {len(digests)} digests for {len(self._local)} keys")
        for position, (key, local) in enumerate(self._local.items()):
            digest = digests[position] or b""
            if digest != local:
                parsed = Digest(digest)
                self.to_exceed.setdefault(key, []).append(parsed)
        self._replied |= 1 << replica

    def on_failed(self, replica: int) -> None:
        """Count a replica that will not reply."""
        self._failed |= 1 << replica

    @property
    def won(self) -> bool:
        """True once the writes may get their versions."""
        return self._voters.includes_at_least(self._replied, self._count)

    @property
    def lost(self) -> bool:
        """True once too few replicas remain, even with those that have not been asked yet."""
        return not self._voters.includes_at_least(~self._failed, self._count)


def version_to_exceed(digests: list[Digest], key_state: KeyState) -> tuple[Version, bool]:
    """Return the version that a write must exceed to follow the replicas' `digests`, and whether that suffices (R178).

    It does not suffice if a transaction may have changed the key, or if a digest shows a strong write that the local
    `key_state` lacks. The caller must then also read the key strongly.

    In both cases, the returned version has a base ballot that is known to be chosen.
    """
    decided = proposed = NO_VERSION
    is_locked = False
    for digest in digests:
        decided = max(decided, digest.overlay_version)
        if not digest.is_settled:  # a settled tombstone counts as no key (R38)
            decided = max(decided, digest.committed_version)
        proposed = max(proposed, digest.accepted_version)
        is_locked = is_locked or digest.is_locked
    greatest = max(decided, proposed)
    if is_locked or is_unconfirmed(greatest, key_state):
        return decided, False  # `greatest` may be a proposal that is never chosen, and no write may build on that
    return greatest, True
