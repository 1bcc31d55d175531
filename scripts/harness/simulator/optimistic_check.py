"""Checks that an optimistic read answers only with what a read of the replicas' whole states would return (R238).

For example, a quorum read with R = 2 may return version 7 only if the coordinator's copy had that version and was in
no doubt, and if another replica has sent a digest with nothing newer. `shortcut_check` compares that digest with
its row.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from kvclient.wire.values import ENTRY_ABSENT, body_version
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import KeyState, entry_version
from kvnode.core.paxos.register import Digest
from kvnode.server.node.node import Node
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.storage import row_codec
from scripts.harness.simulator.rare_states import UNDECIDED_PROPOSAL
from scripts.harness.simulator.replica_state import has_expired, shown_body
from scripts.harness.simulator.violation import fail_check


def check_optimistic_reads(node: Node, reached: Counter[str]) -> None:
    """Check every optimistic answer of `node` from now on, and count the rare states in `reached`."""
    reads = node.optimistic
    try_begin, on_digest = reads.try_begin, reads.on_digest

    def on_begin(read: Any, register: CachedRegister, is_strong: bool, r: int, until_s: float) -> bool:
        state, answer = register.durable, read.answer
        doubt = _doubt(register, node.rpcs.event_clock.now_ms(), is_strong=is_strong)
        if state.accepted_ballot and not is_strong:
            reached[UNDECIDED_PROPOSAL] += 1

        def on_answer() -> None:
            is_current = read.placement.epoch == node.view.membership.number and not read.placement.voters.joining
            problem = doubt or _shortfall(read, state, r, is_strong=is_strong)
            if problem or not is_current:
                text = f"{row_codec.describe(read.key)}: {problem or 'the ring is changing'}"
                fail_check("optimistic read is not confirmed", text)
            answer()

        read.answer = on_answer
        read.witnessed = {}
        return try_begin(read, register, is_strong, r, until_s)

    def on_reply(read: Any, index: int, digest: bytes) -> None:
        read.witnessed[index] = parsed = Digest(digest)
        if parsed.accepted_ballot and not (read.is_strong or read.is_answered):
            reached[UNDECIDED_PROPOSAL] += 1
        on_digest(read, index, digest)

    reads.try_begin = on_begin  # type: ignore[method-assign]
    reads.on_digest = on_reply  # type: ignore[method-assign]


def _doubt(register: CachedRegister, now_ms: int, *, is_strong: bool) -> str:
    """Return why no digest can confirm the local copy, or ""."""
    state = register.durable
    doubts = {
        "the local copy needs recovery": register.needs_recovery,
        "the local copy has a proposal": state.accepted_ballot,
        "the local copy has an intent": has_write_intent(state) or has_write_intent(register.latest),
        "the local copy has an eventual write that no round has folded": is_strong and state.overlay,
        "the local copy has expired": has_expired(shown_body(state), now_ms),
    }
    return next((text for text, applies in doubts.items() if applies), "")


def _shortfall(read: Any, state: KeyState, r: int, *, is_strong: bool) -> str:
    """Return why the digests do not justify the answer of `read`, or "". `state` is the local copy at its start."""
    if read.body != shown_body(state):
        return f"it returns {body_version(read.body).hex()}, which is not the local copy"
    placement = read.placement
    needed = max(r, placement.quorums.n - placement.quorums.q2 + 1) if is_strong else r
    needed = min(needed, placement.voters.members.bit_count())
    confirming = 1 + sum(not _is_ahead(each, state, is_crdt=placement.is_crdt) for each in read.witnessed.values())
    return f"only {confirming} of {needed} replicas have nothing newer" if confirming < needed else ""


def _is_ahead(digest: Digest, local: KeyState, *, is_crdt: bool) -> bool:
    if max(digest.accepted_ballot, digest.committed_ballot) > local.committed_ballot:
        return True
    own_entry = entry_version(local.overlay)
    if is_crdt:  # a greater version need not contain the operations of a smaller one (R87)
        return digest.overlay_version not in (b"", own_entry)
    follows_purge = local.settled and digest.overlay_flags & ENTRY_ABSENT  # it may have any version (R38)
    return digest.overlay_version > (own_entry if follows_purge else max(own_entry, local.committed.version))
