"""Renumber the versions of a key that was purged, so that they order its states across the purge, for `promises`.

A key's versions start anew once its tombstone is settled (R38). A *lifetime* is the time between two such tombstones.
The renumbering replaces each base ballot by its rank among the pairs (lifetime, base ballot). It keeps the order within
a lifetime, so a write that loses there is still seen to lose.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kvclient.wire.values import BALLOT_BYTES, NO_BASE_BALLOT, Version
from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.version import version_timestamp
from scripts.harness.checkers.promise_history import Call, Found, Purge


def across_purges(calls: Sequence[Call], purges: Sequence[Purge]) -> list[Call]:
    """Return copies of a key's calls with renumbered versions. A read that found nothing gets the purged version."""

    def place(version: Version) -> tuple[int, bytes]:
        base, at_ms = version[:BALLOT_BYTES], timestamp_to_ms(version_timestamp(version))
        is_after = (version != each.version and (base >= each.ballot or at_ms > each.anchored_ms) for each in purges)
        return sum(is_after), base

    def seen(call: Call) -> Version | None:
        version = call.found and call.found.version
        settled = [each.version for each in purges if each.settled_s <= call.ended_s]
        return settled[-1] if settled and version is not None and not version else version

    places = {place(version) for call in calls for version in (call.version, seen(call)) if version}
    ranks = {each: rank for rank, each in enumerate(sorted(places | {(0, NO_BASE_BALLOT)}))}

    def renumber(version: Version) -> Version:
        return version and Version(ranks[place(version)].to_bytes(BALLOT_BYTES, "big") + version[BALLOT_BYTES:])

    def convert(call: Call) -> Call:
        version = seen(call)
        found = call.found and Found(call.found.value, version and renumber(version))
        return replace(call, version=renumber(call.version), found=found)

    return [convert(call) for call in calls]
