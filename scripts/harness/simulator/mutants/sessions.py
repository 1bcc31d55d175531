"""Sessions that go back (R49, R51), and memories that are older than they say (R78)."""

from __future__ import annotations

from typing import Any

from kvclient import store
from kvclient.ops import results
from kvclient.state import session
from kvclient.state.read_cache import Memory
from kvclient.state.session import Seen
from kvclient.wire.values import NO_VERSION, body_version
from kvnode.coordinator.eventual import lww
from kvnode.core.paxos.quorum_read import why_not_alone
from kvnode.core.paxos.register import visible_body
from scripts.harness.simulator.patching import Patcher


def any_replica_answers(patch: Patcher) -> None:
    patch.setattr(lww, "why_not_alone", lambda image, seen, now_ms: why_not_alone(image, NO_VERSION, now_ms))


def a_token_is_one_time(patch: Patcher) -> None:
    """Who has committed anything as late as what the session saw last is taken to have all before it."""
    answer = lww.Eventual.answer_alone

    def by_time(room: Any, request: Any, key: bytes, seen: Any) -> str:
        known = [register.durable.committed.version for register in room._registers._cache.values()]
        return answer(room, request, key, NO_VERSION if max(known, default=NO_VERSION) >= seen else seen)

    patch.setattr(Seen, "version", lambda seen, name: max(seen._versions.values(), default=NO_VERSION))
    patch.setattr(lww.Eventual, "answer_alone", by_time)


def overlays_are_answered_alone(patch: Patcher) -> None:
    _show(patch, visible_body)


def accepted_records_are_answered_alone(patch: Patcher) -> None:
    _show(patch, lambda image: image.accepted.body or image.committed.body)


def _show(patch: Patcher, shown: Any) -> None:
    """Let a replica answer a session with what `shown` gives of an image, if that is late enough."""
    answer = lww.Eventual.answer_alone

    def alone(room: Any, request: Any, key: bytes, seen: Any) -> str:
        body = shown(room._registers.get(key).durable)
        if not body or body_version(body) < seen:
            return answer(room, request, key, seen)
        room._answer(request, body, room._home_only, ())
        return ""

    patch.setattr(lww.Eventual, "answer_alone", alone)


def deletes_are_not_told(patch: Patcher) -> None:
    """What a session deletes, and what it finds deleted, is in no token."""
    applied, note = results.version_applied, Seen.note

    def but_deletes(seen: Seen, key: str, change: Any, answer: Any) -> Any:
        return applied(Seen() if not change.content else seen, key, change, answer)

    patch.setattr(results, "version_applied", but_deletes)
    patch.setattr(store, "body_version", lambda body: body_version(body) if len(body) > 60 else NO_VERSION)
    patch.setattr(Seen, "note", lambda seen, name, version: note(seen, name, version) if version else None)


def what_a_token_leaves_out_was_never_seen(patch: Patcher) -> None:
    patch.setattr(session, "TOKEN_KEYS_MAX", 1)
    patch.setattr(Seen, "is_forgotten", lambda seen, name: False)


def overtaken_reads_are_remembered(patch: Patcher) -> None:
    written = Memory.on_written

    def but_reads(memory: Memory, name: bytes, *rest: Any) -> None:
        known = memory._known.get(name)
        if known is None or known.answer.done():
            written(memory, name, *rest)

    patch.setattr(Memory, "on_written", but_reads)
