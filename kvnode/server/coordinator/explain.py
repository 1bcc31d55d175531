"""EXPLAIN: report the state of a key on each of its replicas, and what a strong read would do with it.

The request modifies nothing. `cli.explain` formats the result.
"""

from __future__ import annotations

import codecs
from collections import Counter
from collections.abc import Iterable
from functools import reduce
from operator import itemgetter
from typing import Final, cast

import msgspec
from xxhash import xxh3_64_intdigest

from kvclient.wire import codes
from kvclient.wire.admin_replies import CopyReport, ExplainReply, ReplicaReport
from kvclient.wire.crdt import TAG_SIBLINGS, decode
from kvclient.wire.values import (
    NO_BALLOT,
    TAG_JSON,
    Ballot,
    body_content,
    body_header,
    body_preview,
    body_times,
    body_version,
    content_pack,
    content_payload,
    format_etag,
)
from kvnode.core.acl import READ
from kvnode.core.model.crdt import dated, is_crdt, join
from kvnode.core.model.dedup import DedupTable, has_write_intent
from kvnode.core.model.record import NO_RECORD, entry_body, entry_version
from kvnode.core.model.row_key import name_of
from kvnode.core.model.version import ballot_text, version_text
from kvnode.core.paxos.proposer import ReplicaState
from kvnode.core.paxos.quorum_read import Evidence, FastRead
from kvnode.core.paxos.register import make_digest, visible_body
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.server.cluster.peers import ClientLink
from kvnode.server.cluster.rpc import EXPIRED, NEXT_REPLY, NoReply, Rpc, RpcTable, Steps
from kvnode.server.cluster.validation import parse_promise, to_key_state
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import may_continue
from kvnode.server.runtime import Clock

_EXPLAIN_S: Final = 1.0
"""How long EXPLAIN waits for a replica's reply."""
_EXPLAINED_MAX: Final = 8
"""Maximum number of concurrent EXPLAIN requests. Each holds the full state of every replica of its key."""
_UTF8: Final = codecs.getincrementaldecoder("utf-8")
_PREFIX_BYTES: Final = 60
"""Length of the value prefix that is included in the report."""


class Explanations:
    """Handles EXPLAIN requests, which report the state of one key on each of its replicas."""

    def __init__(self, rpcs: RpcTable, clock: Clock) -> None:
        self._rpcs = rpcs
        self._names = rpcs.peers.view.names
        self._clock = clock
        self._open = 0

    def explain(self, request: Request, placement: Placement, name: bytes) -> None:
        """Read the key's full state from every replica, and reply once all have responded or after a second."""
        if not may_continue(self._rpcs.peers.view, request, placement):  # it has waited as a slow request
            return
        if self._open >= _EXPLAINED_MAX:
            request.fail(
                codes.OVERLOADED, f"node limit of {_EXPLAINED_MAX} concurrent explain requests reached; retry later"
            )
            return
        rpc = self._rpcs.begin(request)
        rpc.run(self._explain(rpc, request, placement, name))

    def _explain(self, rpc: Rpc, request: Request, placement: Placement, name: bytes) -> Steps:
        owners = placement.owners
        states = dict[int, ReplicaState]()
        fields = dict[int, ReplicaReport]()
        self._open += 1
        try:
            until_s = self._clock.monotonic_s() + _EXPLAIN_S
            rpc.send(owners, until_s, m.Read, placement.prefix + name, m.READ_STATE)
            for _ in owners:
                index, reply = yield NEXT_REPLY
                if isinstance(reply, m.Promise):
                    states[index] = state = parse_promise(reply)
                    fields[index] = _replica_report(state, reply.promised)
                elif isinstance(reply, NoReply):
                    fields[index] = {"error": "no reply in time" if reply is EXPIRED else "not connected"}
                else:
                    fields[index] = {"error": "rejected the request"}
        finally:
            self._open -= 1
        store, _, key = name.partition(b"\0")
        differ = len({_digest(state) for state in states.values()}) > 1
        report: ExplainReply = {
            "key": key.decode(),
            "store": store.decode(),
            "partition": int.from_bytes(placement.prefix, "big"),
            "preference": [self._names[index] for index in placement.preference],
            "replicas": [{"node": self._names[index], **fields[index]} for index in owners],
            "agree": not differ and len(states) == len(owners),
            "differ": differ,
            "strong_read": _strong_read(states, placement.quorums),
            "together": _describe_join(states.values()),
            **_transactions(request, states, self._clock.wall_ms()),
        }
        request.reply(m.Result(request.number, report))


def _transactions(request: Request, states: dict[int, ReplicaState], now_ms: int) -> ExplainReply:
    """Return the EXPLAIN fields for multi-key transactions that involve the key (R54, R55).

    The field "held_by" describes the transaction that locks the key. The field "owes" is present if transactions have
    committed at this key, but still have to apply their commit to other keys. It lists those keys.
    """
    _, record = max((state.greatest for state in states.values()), key=itemgetter(0), default=(NO_BALLOT, NO_RECORD))
    dedup_table = DedupTable.decode(record.dedup_table)
    report: ExplainReply = {}
    if (intent := dedup_table.intent) is not None:
        report["held_by"] = {
            "transaction": f"{intent.series.hex()}/{intent.sequence}",
            "for_s": max(0, now_ms - intent.issued_ms) / 1000,
            "decided_at": _display_key(request, intent.txn_primary),
            "only_checks": not intent.body,
        }
    if dedup_table.commit_records:
        report["owes"] = [
            _display_key(request, key)
            for commit_record in dedup_table.commit_records.values()
            for key in commit_record.keys[:_EXPLAINED_MAX]
        ]
    return report


def _display_key(request: Request, key: bytes) -> str:
    """Return a row key as "store/key" if the requesting user may read it, and otherwise a placeholder (S6).

    The user of a forwarded request is not known, so such a request always gets the placeholder.
    """
    name = name_of(key)
    if request.is_forwarded or ((user := cast(ClientLink, request.link).user) and not user.is_allowed(READ, name)):
        return "another key"
    return name.replace(b"\0", b"/", 1).decode(errors="replace")


def _replica_report(state: ReplicaState, promised: Ballot) -> ReplicaReport:
    return {
        "digest": _digest(state),
        "shows": _copy_report(NO_BALLOT, visible_body(to_key_state(state))),
        "accepted": _copy_report(state.accepted_ballot, state.accepted.body),
        "committed": _copy_report(state.committed_ballot, state.committed.body),
        "overlay": _copy_report(NO_BALLOT, entry_body(state.overlay)),
        "settled": state.settled,
        "promised": ballot_text(promised),
    }


def _copy_report(ballot: Ballot, body: bytes) -> CopyReport | None:
    if not body:
        return None
    version = body_version(body)
    merged: CopyReport = {}
    if is_crdt(body):
        merged = {"operations": _operations(body)}
        body = body_header(dated(body)) + _crdt_content(body)
    prefix, size = body_preview(body, _PREFIX_BYTES)  # copying the whole value would be slow
    what = "deleted" if size < 0 else f"{size} byte{'' if size == 1 else 's'}"
    fields: CopyReport = {"version": version_text(version), "etag": format_etag(version), "value": what, **merged}
    if size >= 0:  # the prefix may end in the middle of a character
        begin = _UTF8("backslashreplace").decode(prefix, final=size <= _PREFIX_BYTES)
        fields["begins"] = begin + ("..." if size > _PREFIX_BYTES else "")
    expires_ms, created_ms = body_times(body)
    if created_ms:
        fields["created_ms"] = created_ms
    if size >= 0 and expires_ms:
        fields["expires_ms"] = expires_ms
    return {"ballot": ballot_text(ballot), **fields} if ballot else fields


def _operations(body: bytes) -> dict[str, int]:
    """Return a map from each node to the number of operations that it has issued on a CRDT (R85).

    A node is identified by part of its id, in hex. Operations that were applied through Paxos are counted under the key
    "rounds".
    """
    counts = Counter[str]()
    for actor, number in decode(body_content(body)).seen.items():
        is_node = any(actor[8:])
        counts[actor[8:13].hex() if is_node else "rounds"] += number
    return dict(sorted(counts.items()))


def _describe_join(states: Iterable[ReplicaState]) -> CopyReport | None:
    """Merge the replicas' CRDT states, and return the EXPLAIN fields that describe the merged value (R87).

    Return None if the key holds no CRDT.
    """
    bodies = [visible_body(to_key_state(state)) for state in states]
    return _copy_report(NO_BALLOT, reduce(join, bodies)) if any(map(is_crdt, bodies)) else None


def _crdt_content(body: bytes) -> bytes:
    """Return the value of a CRDT as plain content for display. Siblings are joined with " | "."""
    state = decode(body_content(body))
    if not state.value:
        return b""
    siblings = state.tag == TAG_SIBLINGS
    payload = b" | ".join(map(content_payload, state.value)) if siblings else msgspec.json.encode(state.value)
    return content_pack(TAG_JSON, payload)


def _digest(state: ReplicaState) -> str:
    """Return a digest that is equal for two replicas exactly if they hold the same state."""
    ballot = NO_BALLOT if state.settled else max(state.accepted_ballot, state.committed_ballot)
    return f"{xxh3_64_intdigest(ballot + b'|' + entry_version(state.overlay)):016x}"


def _strong_read(states: dict[int, ReplicaState], quorums: Quorums) -> str:
    """Describe what a strong read would do if it received these replica states."""
    if len(states) < quorums.read:
        return "is refused: too few replicas replied"
    if any(has_write_intent(to_key_state(state)) for state in states.values()):
        return "waits for the transaction that locks the key, or resolves it if it was abandoned"
    read = FastRead(quorums)
    for index, state in states.items():
        reading = read.on_digest(index, make_digest(to_key_state(state), state.floor))
        if reading is Evidence.PROVED:
            return _describe_fast_read(list(states.values()), read.ballot)
        if reading is Evidence.ROUND:
            return "runs a Paxos round first, to include an eventual write"
    return "runs a Paxos round, because no value is proved to be chosen"


def _describe_fast_read(states: list[ReplicaState], ballot: Ballot) -> str:
    """Describe the result of a strong read that completes in one round trip."""
    if not ballot:
        return "completes in one round trip: absent"
    text = f"completes in one round trip with ballot {ballot_text(ballot)}"
    records = [state.accepted for state in states if state.accepted_ballot == ballot]
    records += [state.committed for state in states if state.committed_ballot == ballot]
    return f"{text}: deleted" if any(record.is_tombstone for record in records) else text
