"""Mutants that break session guarantees (R49, R51) or the staleness bound of the read cache (R78)."""

from __future__ import annotations

from typing import Any

from kvclient.ops.requests import call, results
from kvclient.state import session
from kvclient.state.read_cache import ReadCache
from kvclient.state.session import SessionVersions
from kvclient.wire.values import NO_VERSION, body_version, name_hash
from kvnode.core.paxos.quorum_read import local_read_obstacle
from kvnode.core.paxos.register import visible_body
from kvnode.server.coordinator.eventual import reads
from scripts.harness.simulator.patching import Patcher


def stale_replica_serves_session_read(patch: Patcher) -> None:
    patch.setattr(
        reads,
        "local_read_obstacle",
        lambda key_state, seen, now_ms: local_read_obstacle(key_state, NO_VERSION, now_ms),
    )


def session_token_is_single_timestamp(patch: Patcher) -> None:
    """Assume that a replica is up to date if it has committed any key at or after the session's newest version."""
    original = reads.EventualReads.try_local_read

    def by_time(component: Any, request: Any, key: bytes, seen: Any) -> str:
        known = [register.durable.committed.version for register in component._registers._cache.values()]
        return original(component, request, key, NO_VERSION if max(known, default=NO_VERSION) >= seen else seen)

    patch.setattr(
        SessionVersions, "version_by_hash", lambda seen, _: max([NO_VERSION, *(k.version for k in seen._keys.values())])
    )
    patch.setattr(reads.EventualReads, "try_local_read", by_time)


def session_read_returns_overlay(patch: Patcher) -> None:
    _serve_session_reads_from(patch, visible_body)


def session_read_returns_accepted_record(patch: Patcher) -> None:
    _serve_session_reads_from(patch, lambda key_state: key_state.accepted.body or key_state.committed.body)


def _serve_session_reads_from(patch: Patcher, select: Any) -> None:
    """Make a replica serve session reads with the body that `select` picks from its key state, if that is recent
    enough.
    """
    original = reads.EventualReads.try_local_read

    def mutated(component: Any, request: Any, key: bytes, seen: Any) -> str:
        body = select(component._registers.get(key).durable)
        if not body or body_version(body) < seen:
            return original(component, request, key, seen)
        component._reply(request, body)
        return ""

    patch.setattr(reads.EventualReads, "try_local_read", mutated)


def session_read_skips_recovery(patch: Patcher) -> None:
    read = reads.EventualReads.try_local_read

    def mutated(self: Any, request: Any, key: bytes, seen: Any) -> str:
        with Patcher() as inner:
            inner.setattr(self._registers.get(key), "needs_recovery", b"")
            return read(self, request, key, seen)

    patch.setattr(reads.EventualReads, "try_local_read", mutated)


def check_reports_no_version(patch: Patcher) -> None:
    patch.setattr("kvnode.core.paxos.key_state.WorkingState.reported_version", b"")


def session_ignores_its_client(patch: Patcher) -> None:
    patch.setattr(SessionVersions, "version", lambda seen, name: seen.version_by_hash(name_hash(name)))


def session_ignores_deletes(patch: Patcher) -> None:
    """A session does not record the versions of its own deletes or of the tombstones that it reads."""
    applied, record = results.version_applied, SessionVersions.record

    def except_deletes(seen: SessionVersions, key: str, change: Any, original: Any) -> Any:
        return applied(SessionVersions() if not change.content else seen, key, change, original)

    patch.setattr(results, "version_applied", except_deletes)
    patch.setattr(call, "body_version", lambda body: body_version(body) if len(body) > 60 else NO_VERSION)
    patch.setattr(
        SessionVersions,
        "record",
        lambda seen, key, version, is_strong, holder: version and record(seen, key, version, is_strong, holder),
    )


def truncated_session_token_is_trusted(patch: Patcher) -> None:
    patch.setattr(session, "TOKEN_KEYS_MAX", 1)
    patch.setattr(SessionVersions, "is_forgotten", lambda seen, name: False)


def cache_keeps_read_overtaken_by_write(patch: Patcher) -> None:
    written = ReadCache.on_written

    def except_pending_reads(cache: ReadCache, name: bytes, *rest: Any) -> None:
        known = cache._known.get(name)
        if known is None or known.reply.done():
            written(cache, name, *rest)

    patch.setattr(ReadCache, "on_written", except_pending_reads)
