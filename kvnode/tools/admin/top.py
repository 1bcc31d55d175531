"""Joins the nodes' lists of their clients into one report, for `kvnode top` and the live page (R264).

A client's entries from all nodes become one row. Its kind and key come from samples that are weighted by load: the
kind with the most load, and then the narrowest key or prefix that has over a third of that kind's load. Reads of
"user/1", "user/2" and "user/3" thus show as the prefix "user/".

A program's many short-lived processes, such as those of a cron job, become one row too, or each would look like noise.

A *call* is a request to a node, so a retry, a hedge, a watch's poll and each page of a scan count once each. An error
counts even if a retry has succeeded. Calls, bytes, errors and conflicts are exact. The *load* is an estimate: 1 for
each call and each KiB, and for a page of a scan, 10 more and 1 for every four keys. A call is slow from 10 ms on the
node, and large from 16 KiB. docs/development/formats.md lists the fields of the report.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from statistics import median
from typing import Any, Final, NamedTuple

import kvclient
from kvclient.internal import Partitions
from kvclient.wire.top import MEMBER_LIMIT, MEMBERS_MAX, MINUTE_MS, CallEntry, ClientEntry, ClientsReply, Subject

TIMEOUT_S: Final = 3.0
CLIENTS_SHOWN: Final = 10
_SHARE_MIN: Final = 1 / 3
_SHORT_LIFE_S: Final = 10.0
_MERGED_MIN: Final = 10
"""A program with fewer short-lived processes has a row for each."""
_OUTLIER_FACTOR: Final = 10
"""A short-lived process keeps its own row if its load is over this multiple of the median of its program."""
_CALLS_PER_CLIENT_MAX: Final = 3
_PREFIX_END: Final = re.compile(r"(?<=[/:|._-])(?![/:|])|(?<=[^0-9])(?=[0-9]+$)")
"""Matches where a prefix of a key may end: after a separator, or before the digits at its end."""
_SUMMED: Final = ("calls_per_s", "bytes_per_s", "errors", "conflicts")
_NO_END_MS: Final = 1 << 60

Report = dict[str, Any]
Rename = Callable[[str, str], tuple[str, str] | None]
"""Returns the names under which to show a store and a key or prefix, or None to hide them."""


class Span(NamedTuple):
    """Whole minutes, in Unix milliseconds."""

    since_ms: int
    until_ms: int

    @classmethod
    def covering(cls, since_ms: int, until_ms: int | None) -> Span:
        """Return the minutes that overlap the time from `since_ms` to `until_ms`, or to now for None."""
        end_ms = _NO_END_MS if until_ms is None else until_ms + -until_ms % MINUTE_MS
        return cls(max(MINUTE_MS, since_ms - since_ms % MINUTE_MS), end_ms)


class _Part(NamedTuple):
    """One node's entry for a client."""

    node: str
    entry: ClientEntry


def _unchanged(store: str, key: str) -> tuple[str, str]:
    return store, key


async def fetch(
    kv: kvclient.Kv, span: Span | None = None, limit: int = CLIENTS_SHOWN, rename: Rename = _unchanged
) -> Report:
    """Return the report for `span`, or for the last seconds. Raises NotConnected if no node lists its clients."""
    since_ms, until_ms = span or (0, 0)
    replies, failures = await Partitions(kv).list_clients(since_ms, until_ms, TIMEOUT_S)
    if not replies:
        reasons = "; ".join(f"{name}: {why}" for name, why in failures.items())
        raise kvclient.NotConnected(f"no node listed its clients ({reasons}); see `kvnode status`")
    return join(replies, failures, span, limit, rename)


def join(
    replies: Mapping[str, ClientsReply],
    failures: Mapping[str, str],
    span: Span | None,
    limit: int,
    rename: Rename = _unchanged,
) -> Report:
    """Return the report with `limit` clients, and half as many slow and large calls. `replies` must not be empty."""
    seconds = _seconds(*_period(replies))
    # The nodes' last seconds differ if one has not begun its next slot, has been paused, or has a wrong clock.
    node_seconds = {
        node: seconds if span else _seconds(reply["since_ms"], reply["until_ms"]) for node, reply in replies.items()
    }
    clients = _merge_short_lived(_by_client(replies))
    rows = [_row(parts, node_seconds, rename) for parts in clients]
    rows.sort(key=lambda row: -row["load"])
    calls_max = (limit + 1) // 2
    report = {
        **coverage(replies, failures, span),
        "only_user": next((reply["only_user"] for reply in replies.values() if reply["only_user"]), None),
        "clients": rows,
        "others": {"clients": 0, "calls_per_s": 0.0, "bytes_per_s": 0, "errors": 0, "conflicts": 0},
        "slowest": _worst([_calls(parts, rename, is_slow=True) for parts in clients], "duration_ms", calls_max),
        "largest": _worst([_calls(parts, rename, is_slow=False) for parts in clients], "bytes", calls_max),
        "estimates": ["load", "kind", "store", "key", "processes"],
    }
    return with_fewer_rows(report, limit, calls_max)


def coverage(replies: Mapping[str, ClientsReply], failures: Mapping[str, str], span: Span | None) -> Report:
    """Return the fields of a report that say which time it covers, and which nodes lack records of that time."""
    since_ms, until_ms = _period(replies)
    return {
        "since": _iso(since_ms),
        "until": _iso(until_ms),
        "seconds": round(_seconds(since_ms, until_ms), 1),
        "missing": [
            *({"node": name, "before": None, "reason": why} for name, why in sorted(failures.items())),
            *_gaps(replies, since_ms if span is None else span.since_ms),
        ],
    }


def _period(replies: Mapping[str, ClientsReply]) -> tuple[int, int]:
    until_ms = max(reply["until_ms"] for reply in replies.values())
    return min(until_ms, *(reply["since_ms"] for reply in replies.values())), until_ms


def with_fewer_rows(report: Report, limit: int, calls_max: int) -> Report:
    """Return `report` with `limit` clients and `calls_max` calls in each list. `others` sums the other clients."""
    shown, others = _busiest(report["clients"], limit)
    before = report["others"]
    sums = {field: before[field] + sum(row[field] for row in others) for field in _SUMMED}
    return report | {
        "clients": shown,
        "others": {"clients": before["clients"] + len(others), **sums, "calls_per_s": round(sums["calls_per_s"], 1)},
        "slowest": report["slowest"][:calls_max],
        "largest": report["largest"][:calls_max],
    }


def _seconds(since_ms: int, until_ms: int) -> float:
    return max(1.0, (until_ms - since_ms) / 1000)


def _by_client(replies: Mapping[str, ClientsReply]) -> list[list[_Part]]:
    clients: defaultdict[tuple[object, ...], list[_Part]] = defaultdict(list)
    for node, reply in sorted(replies.items()):
        for entry in reply["clients"]:
            # The nodes see different addresses of a client whose machine has several.
            place = entry["instance"] or entry["address"]
            clients[entry["user"], place, entry["program"], entry["pid"], entry["is_group"]].append(_Part(node, entry))
    # A node that a process rarely calls may have put it into a group, which has no other process.
    processes = {_membership(parts): parts for parts in clients.values() if not parts[0].entry["is_group"]}
    for name, parts in list(clients.items()):
        if parts[0].entry["is_group"] and (own := processes.get(_membership(parts))):
            own += clients.pop(name)
    return list(clients.values())


def _membership(parts: Sequence[_Part]) -> tuple[str, str, frozenset[int]]:
    members = frozenset(member for _, entry in parts for member in entry["members"])
    return parts[0].entry["user"], parts[0].entry["program"], members


def _merge_short_lived(clients: Sequence[list[_Part]]) -> list[list[_Part]]:
    """Merge each program's short-lived processes, and the groups in which the nodes have summed its less busy ones."""
    merged: list[list[_Part]] = []
    programs: defaultdict[tuple[str, str], list[list[_Part]]] = defaultdict(list)
    for parts in clients:
        entry = parts[0].entry
        if entry["program"] and (entry["is_group"] or _is_short_lived(parts)):
            programs[entry["user"], entry["program"]].append(parts)
        else:
            merged.append(parts)
    for candidates in programs.values():
        if _processes([part for parts in candidates for part in parts]) < _MERGED_MIN:
            merged += candidates
            continue
        loads = [sum(entry["load"] for _, entry in parts) for parts in candidates]
        load_max = _OUTLIER_FACTOR * median(loads)
        group: list[_Part] = []
        for parts, load in zip(candidates, loads, strict=True):
            if load > load_max and not parts[0].entry["is_group"]:
                merged.append(parts)
            else:
                group += parts
        merged.append(group)
    return merged


def _is_short_lived(parts: Sequence[_Part]) -> bool:
    # A worker that connects anew for each job has only young connections, but calls in many minutes.
    minutes = {minute for _, entry in parts for minute, _ in entry["minutes"]}
    return len(minutes) <= 2 and all(entry["age_s"] < _SHORT_LIFE_S for _, entry in parts)


def _processes(parts: Sequence[_Part]) -> int:
    """Return the number of distinct processes. From `MEMBERS_MAX` on, it is a k-minimum-values estimate."""
    members = sorted({member for _, entry in parts for member in entry["members"]})
    if len(members) < MEMBERS_MAX:
        return len(members)
    return max(len(members), (MEMBERS_MAX - 1) * MEMBER_LIMIT // members[MEMBERS_MAX - 1])


def _who(parts: Sequence[_Part]) -> Report:
    entry = parts[0].entry
    processes = _processes(parts)
    is_group = processes > 1 or entry["is_group"]
    addresses = list(dict.fromkeys(each["address"] for _, each in parts))
    remote = [address for address in addresses if not address.startswith(("127.", "::1"))] or addresses
    return {
        "user": entry["user"] or None,
        "address": None if is_group and len(remote) > 1 else remote[0] or None,
        "program": entry["program"] or None,
        "pid": None if is_group else entry["pid"] or None,
        "instance": None if is_group else entry["instance"] or None,
        "is_group": is_group,
        "processes": processes,
    }


def _row(parts: Sequence[_Part], seconds: Mapping[str, float], rename: Rename) -> Report:
    entries = [part.entry for part in parts]
    calls_per_s = sum(entry["calls"] / seconds[node] for node, entry in parts)
    received_per_s = sum(entry["received_bytes"] / seconds[node] for node, entry in parts)
    sent_per_s = sum(entry["sent_bytes"] / seconds[node] for node, entry in parts)
    load = sum(entry["load"] / seconds[node] for node, entry in parts)
    minutes = _sums(pair for entry in entries for pair in entry["minutes"])
    peak = max(minutes, key=minutes.__getitem__, default=None)
    if peak is not None:  # an average over an hour would hide a client that did its harm in one minute
        load = max(load, minutes[peak] / 60)
    samples = [(_renamed(subject, rename), weight) for entry in entries for subject, weight in entry["samples"]]
    return {
        **_who(parts),
        "load": round(load, 1),
        "peak_at": None if peak is None else _iso(peak * MINUTE_MS),
        "calls": sum(entry["calls"] for entry in entries),
        "calls_per_s": round(calls_per_s, 1),
        "bytes_per_s": round(received_per_s + sent_per_s),
        "request_bytes_per_s": round(received_per_s),
        "reply_bytes_per_s": round(sent_per_s),
        "errors": sum(entry["errors"] for entry in entries),
        "conflicts": sum(entry["conflicts"] for entry in entries),
        **_subject_fields(main_subject(samples)),
        "nodes": sorted({part.node for part in parts}),
    }


def _busiest(rows: list[Report], limit: int) -> tuple[list[Report], list[Report]]:
    """Split sorted rows into those to show and the others. The leaders in bytes, errors and conflicts are shown."""
    positions = range(len(rows))
    columns = [[row[field] for row in rows] for field in ("bytes_per_s", "errors", "conflicts")]
    leaders = [column.index(max(column)) for column in columns if any(column)]
    chosen = list(dict.fromkeys([*positions[:1], *leaders, *positions]))[:limit]
    return [rows[at] for at in sorted(chosen)], [rows[at] for at in positions if at not in chosen]


def main_subject(samples: Sequence[tuple[Subject, float]]) -> Subject:
    """Return the kind of call with the most load, and the store and the key or prefix that this kind uses most."""
    kinds = _sums((_kind(subject), load) for subject, load in samples)
    kind = max(kinds, key=kinds.__getitem__, default="")
    loads = _sums((wider, load) for subject, load in samples if _kind(subject) == kind for wider in _widened(subject))
    major = [subject for subject, load in loads.items() if load > 1.001 * _SHARE_MIN * kinds[kind]]
    if not major:  # the client uses many stores
        return max(loads, key=lambda subject: (loads[subject], len(_key(subject))), default=(kind, "", "", False))
    wider = {prefix for subject in major for prefix in _widened(subject) if prefix != subject}
    narrowest = [subject for subject in major if subject not in wider]
    common = set.intersection(*map(_widened, narrowest))
    # Two large values show as "video/", not as one of them.
    if shared := [prefix for prefix in common if _key(prefix)]:
        return max(shared, key=lambda subject: (len(_key(subject)), _is_whole_key(subject)))
    return max(narrowest, key=lambda subject: (loads[subject], _is_whole_key(subject), subject))


def _kind(subject: Subject) -> str:
    return subject[0]


def _key(subject: Subject) -> str:
    return subject[2]


def _is_whole_key(subject: Subject) -> bool:
    return not subject[3]


def _widened(subject: Subject) -> set[Subject]:
    """Return a subject and the prefixes of its key, down to the whole store."""
    kind, store, key, _ = subject
    if not store:
        return {subject}
    return {subject, *((kind, store, prefix, True) for prefix in prefixes(key))}


def prefixes(key: str) -> list[str]:
    """Return the prefixes by which keys are grouped: "", "user/" and "user/7/" for "user/7/cart"."""
    return ["", *(key[: found.start()] for found in _PREFIX_END.finditer(key))]


def _sums[Name](pairs: Iterable[tuple[Name, float]]) -> dict[Name, float]:
    sums: defaultdict[Name, float] = defaultdict(float)
    for name, amount in pairs:
        sums[name] += amount
    return dict(sums)


def _renamed(subject: Subject, rename: Rename) -> Subject:
    kind, store, key, is_prefix = subject
    names = rename(store, key) if store else None
    return (kind, "", "", False) if names is None else (kind, *names, is_prefix)


def _subject_fields(subject: Subject) -> Report:
    kind, store, key, is_prefix = subject
    return {"kind": kind or None, "store": store or None, "key": key if store else None, "is_prefix": is_prefix}


def _calls(parts: Sequence[_Part], rename: Rename, *, is_slow: bool) -> list[Report]:
    """Return one client's slowest or largest calls."""
    who = _who(parts)

    def described(node: str, call: CallEntry) -> Report:
        return {
            "time": _iso(call["time_ms"]),
            **who,
            **_subject_fields(_renamed(call["subject"], rename)),
            "bytes": call["size_bytes"],
            "duration_ms": round(call["took_s"] * 1000, 1),
            "node": node,
        }

    return [described(node, call) for node, entry in parts for call in entry["slowest" if is_slow else "largest"]]


def _worst(calls_by_client: Sequence[list[Report]], field: str, count: int) -> list[Report]:
    """Return `count` calls with the highest `field`. No client gets a second row while another has none."""
    ranked = [(rank, call) for calls in calls_by_client for rank, call in enumerate(_distinct(calls, field))]
    ranked.sort(key=lambda pair: (pair[0], -pair[1][field]))
    return sorted((call for _, call in ranked[:count]), key=lambda call: -call[field])


def _distinct(calls: list[Report], field: str) -> list[Report]:
    """Return a few of one client's calls, worst first, and only the worst of those with the same kind and key."""
    worst: dict[tuple[str, str, str], Report] = {}
    for call in sorted(calls, key=lambda call: -call[field]):
        worst.setdefault((call["kind"], call["store"], call["key"]), call)
    return list(worst.values())[:_CALLS_PER_CLIENT_MAX]


def _gaps(replies: Mapping[str, ClientsReply], since_ms: int) -> Iterator[Report]:
    for node, reply in sorted(replies.items()):
        if reply["first_ms"] > since_ms:
            reason = "a node remembers only the last hour, and nothing before its start"
            yield {"node": node, "before": _iso(reply["first_ms"]), "reason": reason}


def _iso(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
