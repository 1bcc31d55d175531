"""Mutants that lose promises, ballots, acknowledged writes or visible state after a crash or disk fault.

They break R3-R6, R9, R11, R19, R45 and R46.
"""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import Ballot
from kvnode.core.model.version import BallotIssuer
from kvnode.core.paxos import register
from kvnode.core.paxos.proposer import CachedPromise
from kvnode.server.coordinator.strong.promise_cache import PromiseCache
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.memory import MemoryDisk
from scripts.harness.simulator.patching import Patcher


def promise_cache_survives_restart(patch: Patcher) -> None:
    kept: dict[bytes, CachedPromise] = {}
    patch.setattr(PromiseCache, "keep", lambda cache, key, cached: kept.__setitem__(key, cached))
    patch.setattr(PromiseCache, "take", lambda cache, key: kept.get(key))


def restart_reuses_incarnation(patch: Patcher) -> None:
    init = BallotIssuer.__init__
    patch.setattr(BallotIssuer, "__init__", lambda issuer, node, incarnation: init(issuer, node, 1))
    patch.setattr("kvnode.server.cluster.promise_ceiling.ballot_greatest_at", lambda stamp: Ballot(b""))
    patch.setattr("kvnode.server.node.node.writer_id", lambda node, incarnation: node)


def restart_ignores_promise_ceiling(patch: Patcher) -> None:
    patch.setattr("kvnode.server.cluster.promise_ceiling.ballot_greatest_at", lambda stamp: Ballot(b""))


def promises_are_never_synced(patch: Patcher) -> None:
    patch.setattr("kvnode.server.cluster.promise_ceiling.Ceiling.covers", lambda ceilings, ballot: True)


def stale_data_directory_is_not_detected(patch: Patcher) -> None:
    patch.setattr("kvnode.server.cluster.identity.Identities._check_generation", lambda *arguments, **options: None)


def reply_before_sync(patch: Patcher) -> None:
    original: Any = Acceptor._put

    def mutated(replica: Any, *arguments: Any) -> Any:
        *row, link, reply = arguments
        link.send(reply)
        original(replica, *row, _NullLink(), reply)

    patch.setattr(Acceptor, "_put", mutated)


class _NullLink:
    index = -1

    def send(self, message: object) -> bool:
        return True


def disk_never_syncs(patch: Patcher) -> None:
    write = MemoryDisk.write

    def mutated(disk: Any, group: Any) -> Any:
        group.sync = False
        write(disk, group)

    patch.setattr(MemoryDisk, "write", mutated)


def reads_expose_unsynced_state(patch: Patcher) -> None:
    patch.setattr(register.Register, "durable", property(lambda self: self.latest, lambda self, key_state: None))
    digest = property(lambda self: register.make_digest(self.latest, self.floor), lambda self, cached: None)
    patch.setattr(register.Register, "digest", digest)


def unreadable_row_is_treated_as_absent(patch: Patcher) -> None:
    init: Any = Registers.__init__

    def mutated(registers: Any, *arguments: Any, **options: Any) -> None:
        init(registers, *arguments, **options)
        registers._engine = _ErrorHidingEngine(registers._engine)

    patch.setattr(Registers, "__init__", mutated)


class _ErrorHidingEngine:
    """A storage engine wrapper that reports an unreadable row as absent."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def load(self, key: bytes) -> Any:
        try:
            return self._engine.load(key)
        except StorageError:
            return None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)
