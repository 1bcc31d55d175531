"""Format the output of `kvnode explain`: each replica's version of a key, and what a read would return.

The data comes from `Store.explain`. Ballots are abbreviated as b1, b2 and so on, oldest first. A *copy* is the part
of a replica's report that describes one value. It has the start of that value in "begins", unless it is a tombstone.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from kvnode.tools.admin.output import as_json, paragraphs, table
from kvnode.tools.admin.replica_versions import BALLOT, ReplicaVersions, ballot_order, format_time, operations
from kvnode.util.sanitize import sanitize_line

HEADERS = ("replica", "state", "version", "value")
_EVENTUAL_VERSION = re.compile(r"(no strong change|\S+) \+ (\d+)\.\d+@.*")
"""Matches the version of an eventual write. The first group is the ballot on which it is based."""
_ESCAPED_BYTE = re.compile(r"\\x[0-9a-f]{2}|\\u00[0189][0-9a-f]")
"""Matches a byte that is not UTF-8, or a control character, after escaping."""
_ESCAPED_BYTES_MAX = 4

Stats = Mapping[str, Any]


class Parts(NamedTuple):
    """The title, table and notes of an explanation, before layout."""

    title: str
    rows: list[list[object]]
    """The rows of the explanation's table, whose columns are `HEADERS`."""
    notes: list[str]
    details: list[str]
    """The state of Paxos and of a CRDT, if the key has any."""


def format_explanation(stats: Stats, versions: ReplicaVersions) -> str:
    """Format the result of `Store.explain` for the terminal."""
    title, rows, notes, details = build_parts(stats, versions)
    return paragraphs((title, table(HEADERS, rows), *notes, *(("", *details) if details else ())))


def build_parts(stats: Stats, versions: ReplicaVersions | None = None) -> Parts:
    """Convert the result of `Store.explain` to a title, table rows and notes.

    `versions` comes from `observe`. Without it, a replica that a write has yet to reach counts as stale.
    """
    versions = versions or ReplicaVersions(stats["replicas"])
    names = _BallotNames(stats)
    first, *others = (replica["node"] for replica in stats["replicas"])
    is_strong = stats["default_read"] is None
    read = (
        f"get (strong): {_strong_read(stats, names)}" if is_strong else _eventual_read(stats, "default_read", versions)
    )
    details = list(_crdt_lines(stats, versions))
    if any(replica.get("accepted") or replica.get("committed") for replica in stats["replicas"]):
        details += [*_paxos_lines(stats, names), *names.legend()]
        details += [] if is_strong else [f"get --consistency strong: {_strong_read(stats, names)}"]
    if "eventual_read" in stats:
        details.append(_eventual_read(stats, "eventual_read", versions))
    return Parts(
        f"key {sanitize_line(as_json(stats['key']))} of store {stats['store']!r} is in partition {stats['partition']}:"
        f" {', '.join([f'{first} (primary)', *others])}",
        [_row(replica, versions) for replica in stats["replicas"]],
        [_agreement(stats, versions), *_transaction_lines(stats), read],
        details,
    )


class _BallotNames:
    """Assigns short names (b1, b2, ...) to the ballots in an explanation, in ballot order."""

    def __init__(self, stats: Stats) -> None:
        self._nodes = {number: name for name, number in (stats.get("node_ids") or {}).items()}
        found = {match[0]: ballot_order(match[0]) for text in _ballots_in(stats) for match in BALLOT.finditer(text)}
        self._short = {ballot: f"b{at}" for at, ballot in enumerate(sorted(found, key=found.__getitem__), 1)}

    def shorten(self, text: str) -> str:
        """Return `text` with each ballot replaced by its short name."""
        return BALLOT.sub(lambda match: self._short.get(match[0], match[0]), text)

    def legend(self) -> Iterator[str]:
        """Yield one line per short name, with the ballot's proposer and timestamp, which later rounds may reuse."""
        for ballot, short in self._short.items():
            match = BALLOT.fullmatch(ballot)
            assert match is not None
            at = format_time(int(match[2]))
            if match[1]:
                yield f"{short}: all ballots up to {at}, promised at node startup"
            else:
                yield f"{short}: by {self._nodes.get(match[4], f'node {match[4]}')}, in a series begun at {at}"


def _ballots_in(stats: Stats) -> Iterator[str]:
    for replica in stats["replicas"]:
        yield replica.get("promised") or ""
        for what in ("accepted", "committed"):
            yield (replica.get(what) or {}).get("ballot", "")
        based = _EVENTUAL_VERSION.fullmatch((replica.get("overlay") or {}).get("version", ""))
        yield based[1] if based else ""


def _row(replica: Stats, versions: ReplicaVersions) -> list[object]:
    node = replica["node"]
    value = f"({replica['error']})" if "error" in replica else _value(replica["shows"])
    return [node, versions.state(node), versions.name(node), value]


def _value(copy: Stats | None) -> str:
    if copy is None or "begins" not in copy:
        return "(deleted)" if copy else "(absent)"
    text = _excerpt(copy["begins"])
    remarks = []
    if not text or text.endswith("..."):
        remarks.append(copy["value"])
    if "expires_ms" in copy:
        at = datetime.fromtimestamp(copy["expires_ms"] / 1000, UTC)
        remarks.append("expired" if _has_expired(copy) else f"until {at:%Y-%m-%dT%H:%M:%SZ}")
    return f"{text} ({', '.join(remarks)})" if remarks else text


def _excerpt(begins: str) -> str:
    """Escape the beginning of a value. Binary data grows up to sixfold by that, so only a few escapes are kept."""
    text = sanitize_line(begins)
    escapes = list(_ESCAPED_BYTE.finditer(text))
    return f"{text[: escapes[_ESCAPED_BYTES_MAX].start()]}..." if len(escapes) > _ESCAPED_BYTES_MAX else text


def _has_expired(copy: Stats) -> bool:
    return "expires_ms" in copy and bool(copy["expires_ms"] <= time.time() * 1000)


def _read_result(copy: Stats | None) -> str:
    """Describe what a read of `copy` returns."""
    if copy is None or "begins" not in copy or _has_expired(copy):
        return "nothing"
    return _excerpt(copy["begins"] or copy["value"])


def _paxos_lines(stats: Stats, names: _BallotNames) -> Iterator[str]:
    """Yield a line for each group of replicas with the same Paxos state."""
    alike: dict[str, list[str]] = {}
    for replica in stats["replicas"]:
        parts = [
            f"{what} {names.shorten(copy['ballot'])}"
            + ("" if replica["shows"] and replica["shows"]["etag"] == copy["etag"] else f" = {_value(copy)}")
            for what in ("committed", "accepted")
            if (copy := replica.get(what))
        ]
        if based := _EVENTUAL_VERSION.fullmatch((replica.get("overlay") or {}).get("version", "")):
            parts.append(f"an eventual write based on {names.shorten(based[1])}")
        if replica.get("promised", "-") != "-":
            parts.append(f"promised {names.shorten(replica['promised'])}")
        if parts:
            alike.setdefault(", ".join(parts), []).append(replica["node"])
    for text, nodes in alike.items():
        yield f"Paxos on {', '.join(nodes)}: {text}"


def _crdt_lines(stats: Stats, versions: ReplicaVersions) -> Iterator[str]:
    """Yield the lines of `kvnode explain` for a CRDT value, or nothing for other values.

    One line for each replica counts the operations that it holds. The last line shows the merged value.
    """
    if not (together := stats.get("together")):
        return
    names = {number[:10]: name for name, number in stats["node_ids"].items()}
    for replica in stats["replicas"]:
        if "error" in replica:
            continue
        counts = operations(replica["shows"])
        lacks = versions.missing_operations(replica["node"])
        origins = ", ".join(f"{count:,} from {names.get(origin, origin)}" for origin, count in counts.items())
        has = f"{replica['node']} has operations: {origins}" if origins else f"{replica['node']} has no operations"
        yield f"{has}; {lacks:,} missing" if lacks else has
    yield f"merging the connected replicas would give {_value(together)}"


def _transaction_lines(stats: Stats) -> Iterator[str]:
    if held := stats.get("held_by"):
        what = "check only" if held["only_checks"] else "write"
        yield (
            f"locked by transaction {held['transaction']} ({what}) for {held['for_s']:.1f} s;"
            f" its primary key is {sanitize_line(held['decided_at'])}"
        )
    if unresolved := stats.get("owes"):
        keys = ", ".join(map(sanitize_line, unresolved))
        yield f"this is the primary key of a committed transaction that may still have intents on {keys}"


def _agreement(stats: Stats, versions: ReplicaVersions) -> str:
    down, stale, writing = map(versions.nodes, ("down", "stale", "writing"))
    verdict = "agree on the value, but differ in their Paxos state" if stats["differ"] else "agree"
    if stale:
        verdict = f"differ: {', '.join(stale)} {'is' if len(stale) == 1 else 'are'} stale"
    elif writing:
        verdict = "have a write in progress"
    if writing and versions.is_undecided:
        verdict += "; a newer version is accepted but not committed, and the next strong call decides it"
    if not down:
        return f"the replicas {verdict}"
    is_comparable = len(stats["replicas"]) - len(down) > 1 and not versions.are_most_down
    others = f"; the others {verdict}" if is_comparable else ", so a newer version may exist"
    return f"{', '.join(down)} did not reply{others}"


def _eventual_read(stats: Stats, field: str, versions: ReplicaVersions) -> str:
    """Describe the results of the read in `field`: the newest among its coordinator and any R - 1 others."""
    r = stats[field]["r"]
    reached = stats[field]["replicas"]
    read = f"get (R={r})" if field == "default_read" else "get --consistency eventual"
    if len(reached) < r:
        return f"{read} fails: it reaches {len(reached)} of {len(stats['replicas'])} replicas"
    replicas = {replica["node"]: replica for replica in stats["replicas"]}
    consulted = [replicas.get(node, {}) for node in reached]  # a joining node has no row
    copies = [replica.get("shows") for replica in consulted]
    if r == 1:
        return f"{read} asks {reached[0]}, and returns {_read_result(copies[0])}"
    if any(map(operations, copies)) and stats["differ"]:
        return f"{read} merges the operations of {reached[0]} and the first of the others to reply"
    # At worst, the read hears from its coordinator and from the R - 1 others that are furthest behind.
    ascending = sorted(map(versions.version, copies))
    oldest = max(versions.version(copies[0]), ascending[r - 1])
    copies += [replica["accepted"] for replica in consulted if replica.get("accepted")]  # the read may decide them
    results = dict.fromkeys(_read_result(copy) for copy in copies if versions.version(copy) >= oldest)
    doubt = ", depending on which replicas reply first" if len(results) > 1 else ""
    return f"{read} returns {' or '.join(results)}{doubt}"


def _strong_read(stats: Stats, names: _BallotNames) -> str:
    by = stats.get("strong_read_by")
    return f"{f'{by} ' if by else ''}{names.shorten(stats['strong_read'])}"
