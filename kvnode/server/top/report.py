"""Builds this node's reply to `ListClients`, with only the clients and keys that the user may see (S18)."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from kvclient.wire.top import MINUTE_MS, CallEntry, ClientEntry, ClientsReply, KeyEntry, Subject
from kvnode.core.acl import READ, User
from kvnode.core.client_load import PROCESS, SAMPLES_MAX, Call, Client, Period, Sample, Tally, thin
from kvnode.core.key_sample import KeyCounts, thin_keys
from kvnode.server import messages as m
from kvnode.server.top.calls import NAME_BYTES_MAX
from kvnode.server.top.recorder import Recorder

LISTED_MAX: Final = 128
"""The most clients in one reply, apart from the groups that sum the others."""
KEYS_LISTED_MAX: Final = 512

_Minutes = dict[int, list[Tally]]
"""One client's tallies, by minute since 1970. The current minute has two, and a group may have more."""


def report_clients(recorder: Recorder, request: m.ListClients, user: User | None, now_ms: int) -> ClientsReply:
    """Return the fields of the reply. `user` is None in a cluster without users."""
    recorder.collect()
    history = recorder.history
    is_for_past = bool(request.since_ms)  # otherwise the request is for the last few seconds
    if is_for_past:
        periods = history.between(request.since_ms, request.until_ms)
        since_ms = max(request.since_ms, history.first_ms)
        until_ms = min(request.until_ms, now_ms)
    else:
        periods = history.recent()
        since_ms = periods[0].from_ms
        until_ms = now_ms
    only_user = "" if user is None or user.is_admin else user.name
    total = Period(since_ms)
    minutes: defaultdict[Client, _Minutes] = defaultdict(dict)
    for period in periods:
        for client, tally in period.tallies.items():
            if only_user in ("", client.user):
                total.add(client, tally)
                if is_for_past:
                    minutes[client].setdefault(period.from_ms // MINUTE_MS, []).append(tally)
    _group_minor_clients(total, minutes, is_for_past=is_for_past)
    return {
        "since_ms": since_ms,
        "until_ms": until_ms,
        "first_ms": history.first_ms,
        "only_user": only_user,
        "clients": [_entry(client, tally, minutes[client], user) for client, tally in total.tallies.items()],
        "keys": _keys(history.keys_between(request.since_ms, request.until_ms), user) if is_for_past else [],
    }


def _group_minor_clients(total: Period, minutes: defaultdict[Client, _Minutes], *, is_for_past: bool) -> None:
    """Keep the `LISTED_MAX` busiest clients, and sum the others into groups, both in `total` and in `minutes`."""
    # By its whole load, a client that did its harm in one minute would rank below the steady ones.
    peaks = {client: max(_loads(own).values()) for client, own in minutes.items() if client.level == PROCESS}
    total.shrink(LISTED_MAX, peaks if is_for_past else None)
    for summed in [client for client in minutes if client not in total.tallies]:
        for minute, parts in minutes.pop(summed).items():
            minutes[total.holder_of(summed)].setdefault(minute, []).extend(parts)


def _keys(minutes: list[KeyCounts], user: User | None) -> list[KeyEntry]:
    sums: defaultdict[bytes, float] = defaultdict(float)
    for counts in minutes:
        for name, requests in counts.items():
            if user is None or user.is_allowed(READ, name):
                sums[name] += requests
    entries: list[KeyEntry] = []
    for name, requests in thin_keys(dict(sums), KEYS_LISTED_MAX).items():
        store, _, key = name[:NAME_BYTES_MAX].decode(errors="ignore").partition("\0")  # the cut may split a character
        entries.append((store, key, len(name) > NAME_BYTES_MAX, requests))
    return entries


def _loads(minutes: _Minutes) -> dict[int, float]:
    return {minute: sum(part.load for part in parts) for minute, parts in minutes.items()}


def _entry(client: Client, tally: Tally, minutes: _Minutes, user: User | None) -> ClientEntry:
    loads = _loads(minutes)
    # Over an hour, the usual calls of a gateway would outweigh those that made its peak.
    at_peak = minutes[max(loads, key=loads.__getitem__)] if loads else [tally]
    samples = thin([sample for part in at_peak for sample in part.samples], SAMPLES_MAX // 2)
    return {
        "user": client.user,
        "address": client.address,
        "program": client.program,
        "pid": client.pid,
        "instance": client.instance,
        "is_group": client.level != PROCESS,
        "calls": tally.calls,
        "errors": tally.errors,
        "conflicts": tally.conflicts,
        "age_s": tally.age_s,
        "members": tally.members,
        "received_bytes": tally.received_bytes,
        "sent_bytes": tally.sent_bytes,
        "load": tally.load,
        "minutes": [(minute, round(load)) for minute, load in loads.items()],
        "samples": [(_subject(sample, user), sample.load) for sample in samples],
        "slowest": [_call(call, user) for call in tally.slowest],
        "largest": [_call(call, user) for call in tally.largest],
    }


def _call(call: Call, user: User | None) -> CallEntry:
    subject = _subject(call.sample, user)
    return {"subject": subject, "time_ms": call.time_ms, "size_bytes": call.size_bytes, "took_s": call.took_s}


def _subject(sample: Sample, user: User | None) -> Subject:
    # A user's own clients may have named keys that it may not read: a denied call, or one before a reload.
    if user is not None and not user.is_allowed(READ, sample.name):
        return sample.kind, "", "", False
    store, _, key = sample.name.decode(errors="replace").partition("\0")
    return sample.kind, store, key, sample.is_prefix
