"""Format the output of `kvnode explain`: each replica's state for a key, and how a read would be served.

The data comes from `Store.explain`. Ballots are abbreviated as b1, b2 and so on, oldest first.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from kvnode.tools.admin.output import as_json, paragraphs, table
from kvnode.util.sanitize import sanitize_line

HEADERS = ("replica", "state", "ballot", "value", "promised")
_BALLOT = re.compile(r"(up to )?(\d+)\.(\d+)(?:@([0-9a-f]{16})/(\d+)#(\d+))?")
"""Matches a ballot as formatted by `kvnode.core.model.version`."""
_VERSION = re.compile(r"(no strong change|\S+) \+ (\d+)\.\d+@.*")

Stats = Mapping[str, Any]


class Parts(NamedTuple):
    """The title, table and notes of an explanation, before layout."""

    title: str
    rows: list[list[object]]
    """The rows of the explanation's table, whose columns are `HEADERS`."""
    notes: list[str]


def format_explanation(stats: Stats) -> str:
    """Format the result of `Store.explain` for the terminal."""
    title, rows, notes = build_parts(stats)
    return paragraphs((title, table(HEADERS, rows), *notes))


def build_parts(stats: Stats) -> Parts:
    """Convert the result of `Store.explain` to a title, table rows and notes."""
    names = _BallotNames(stats)
    first, *others = stats["preference"]
    return Parts(
        f"key {sanitize_line(as_json(stats['key']))} of store {stats['store']!r} is in partition {stats['partition']}:"
        f" {', '.join([f'{first} (primary)', *others])}",
        [row for replica in stats["replicas"] for row in _rows(replica, names)],
        [
            *names.legend(),
            *_operations(stats),
            *_transactions(stats),
            _agreement(stats),
            _eventual(stats),
            _strong(stats, names),
        ],
    )


class _BallotNames:
    """Assigns short names (b1, b2, ...) to the ballots in an explanation, in ballot order."""

    def __init__(self, stats: Stats) -> None:
        self._nodes = {number: name for name, number in (stats.get("node_ids") or {}).items()}
        found = {match[0]: _order(match) for text in _ballots_in(stats) for match in _BALLOT.finditer(text)}
        self._short = {ballot: f"b{at}" for at, ballot in enumerate(sorted(found, key=found.__getitem__), 1)}

    def shorten(self, text: str) -> str:
        """Return `text` with each ballot replaced by its short name."""
        return _BALLOT.sub(lambda match: self._short.get(match[0], match[0]), text)

    def legend(self) -> Iterator[str]:
        """Yield one line per short name, with the ballot's time and proposer."""
        for ballot, short in self._short.items():
            match = _BALLOT.fullmatch(ballot)
            assert match is not None
            at = _clock(int(match[2]))
            if match[1]:
                yield f"{short}: all ballots up to {at}, promised at node startup"
            else:
                yield f"{short}: {at} by {self._nodes.get(match[4], f'node {match[4]}')}"


def _ballots_in(stats: Stats) -> Iterator[str]:
    for replica in stats["replicas"]:
        yield replica.get("promised") or ""
        for what in ("accepted", "committed"):
            yield (replica.get(what) or {}).get("ballot", "")
        based = _VERSION.fullmatch((replica.get("overlay") or {}).get("version", ""))
        yield based[1] if based else ""


def _order(match: re.Match[str]) -> tuple[int, int, bool, str, int, int]:
    prefix, at_ms, counter, node, start, number = match.groups()
    return int(at_ms), int(counter), bool(prefix), node or "", int(start or 0), int(number or 0)


def _clock(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}.{at_ms % 1000:03}"


def _rows(replica: Stats, names: _BallotNames) -> Iterator[list[object]]:
    name = replica["node"]
    if "error" in replica:
        yield [name, "no reply", "-", replica["error"], "-"]
        return
    promised = names.shorten(replica.get("promised") or "-")
    held = [(what, replica[what]) for what in ("accepted", "committed", "overlay") if replica.get(what)]
    for what, state in held:
        yield [name, _STATE_LABELS[what], names.shorten(_ballot(state)), _value(state), promised]
    if not held:
        yield [name, "absent", "-", "-", promised]


_STATE_LABELS = {"accepted": "accepted", "committed": "committed", "overlay": "eventual"}


def _ballot(state: Stats) -> str:
    if "ballot" in state:
        return str(state["ballot"])
    based = _VERSION.fullmatch(state.get("version", ""))
    return f"based on {based[1]}" if based and based[1] != "no strong change" else "-"


def _value(state: Stats) -> str:
    begins = f"{sanitize_line(state['begins'])} ({state['value']})" if "begins" in state else str(state["value"])
    if "expires_ms" not in state:
        return begins
    return f"{begins} until {datetime.fromtimestamp(state['expires_ms'] / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def _operations(stats: Stats) -> Iterator[str]:
    """Yield the lines of `kvnode explain` for a CRDT value, or nothing for other values.

    One line for each replica counts the operations that it holds. The last line shows the merged value.
    """
    if not (together := stats.get("together")):
        return
    names = {number[:10]: name for name, number in stats["node_ids"].items()}
    everything = sum(together["operations"].values())
    for replica in stats["replicas"]:
        if "error" in replica:
            continue
        operations = (replica["shows"] or {}).get("operations", {})
        origins = ", ".join(f"{count:,} from {names.get(origin, origin)}" for origin, count in operations.items())
        lacks = everything - sum(operations.values())
        has = f"{replica['node']} has operations: {origins}" if origins else f"{replica['node']} has no operations"
        yield f"{has}; {lacks:,} missing" if lacks else has
    yield f"merging all operations would give {_value(together)}"


def _transactions(stats: Stats) -> Iterator[str]:
    if held := stats.get("held_by"):
        what = "check only" if held["only_checks"] else "write"
        yield (
            f"locked by transaction {held['transaction']} ({what}) for {held['for_s']:.1f} s;"
            f" its primary key is {sanitize_line(held['decided_at'])}"
        )
    if unresolved := stats.get("owes"):
        keys = ", ".join(map(sanitize_line, unresolved))
        yield f"this is the primary key of a committed transaction that may still have intents on {keys}"


def _agreement(stats: Stats) -> str:
    replicas = stats["replicas"]
    unreachable = [replica["node"] for replica in replicas if "error" in replica]
    agree = "differ" if stats["differ"] else "agree"
    if not unreachable:
        return f"the replicas {agree}"
    return f"{', '.join(unreachable)} did not reply" + (
        f"; the others {agree}" if len(replicas) - len(unreachable) > 1 else ""
    )


def _read(stats: Stats, consistency: str) -> str:
    """Return the `get` command for a read at this consistency level, such as "get --consistency strong".

    For the store's default level, the text is like "get (strong by default)".
    """
    is_plain = stats.get("consistency") == consistency
    return f"get ({consistency} by default)" if is_plain else f"get --consistency {consistency}"


def _eventual(stats: Stats) -> str:
    by, read = stats.get("eventual_read_by"), _read(stats, "eventual")
    if not by:
        return f"{read}: no replica is reachable"
    visible = next((replica.get("shows") for replica in stats["replicas"] if replica["node"] == by), None)
    return f"{read}: {by} returns {_value(visible) if visible else 'nothing (the key is absent)'}"


def _strong(stats: Stats, names: _BallotNames) -> str:
    by = stats.get("strong_read_by")
    return f"{_read(stats, 'strong')}: {f'{by} ' if by else ''}{names.shorten(stats['strong_read'])}"
