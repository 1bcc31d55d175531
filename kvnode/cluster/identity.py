"""Who is who: the identities of the cluster's nodes, and when a new one may serve.

Decides: R1.  A node's name is bound to one id until it is replaced, and to incarnations that only rise; each node keeps
the bindings of the others on disk and shows its own in every handshake.  That finds clones, emptied directories and old
backups.  Each node also tells the others the age of its directory (`age`), and they keep the greatest they were told:
that finds a backup of the present incarnation, and a machine that went back to a snapshot of itself.  Leaves to others:
the data directory's own identity (`kvnode.storage.directory`), connections, and who is a member (`core.membership`).

A node that the ring does not have is a *candidate*: it is turned away for now, keeps asking, and is remembered, so that
somebody can let it in (R44).  So is one that comes under a known name with another id: its directory is new.

A WELCOME is sent only after the binding is durable.  So a node with a new directory counts the nodes that welcomed it,
and serves once they are more than half of the others.  A node with a known directory first gives every other node the
occasion to refuse it: it serves once each has welcomed it or could not be reached.

Ages travel over two links, the one that a node dialled and the one that it accepted, so they may be overtaken.  What is
compared cannot be: the age that a process found when it began with what was told of earlier processes; and the age in
a HELLO with those told over the links that its sender dialled before, one after the other.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgpack  # type: ignore[import-untyped]
import xxhash

from kvnode.cluster.generation import DirectoryGeneration
from kvnode.cluster.view import View, types_digest
from kvnode.config import Config
from kvnode.core.membership import Candidate
from kvnode.core.ring import RingNode
from kvnode.storage.engine import Engine
from kvnode.storage.errors import REPLACE_NODE_ADVICE

CANDIDATE: Final = "candidate"
"""Code of a refusal that holds until somebody lets the node in."""
_CANDIDATES_MAX: Final = 64
_GONE_S: Final = 15.0
"""Who wants to come in asks every few seconds."""
_KEEP_S: Final = 0.25
"""Ages are written down together, that often at the most: with a sync for each, a second's ages of 32 nodes were 780
syncs, and they grow with the square of the nodes."""


class ProcessIdentity(NamedTuple):
    """Which process of which life of which node this is."""

    name: str
    node_id: int
    incarnation: int
    process: int
    """Random per process: tells a reconnect from a clone with the same incarnation."""


class Identities:
    """The bindings that this node keeps, and how many nodes keep one of it."""

    def __init__(
        self,
        config: Config,
        view: View,
        own: ProcessIdentity,
        engine: Engine,
        age: DirectoryGeneration,
        *,
        is_new: bool,
    ) -> None:
        self.own = own
        self._view = view
        self._config = config
        self._engine = engine
        self._age = age
        self._bound_by: set[str] = set()
        self._untried = set(self._others)
        self.is_new = is_new
        self._bindings: dict[str, ProcessIdentity] = {}
        self._durable: dict[str, ProcessIdentity] = {}
        """What is on disk of them: a binding counts for nothing before (R1)."""
        self._ages: dict[str, int] = {}
        """The greatest age of each node's directory that it was heard to have."""
        self._candidates: dict[str, tuple[Candidate, float]] = {}
        """Who runs and is no member, by name, and when it has asked last."""
        self._now_s = 0.0
        self._unkept: set[str] = set()
        """Nodes whose age is not written down yet."""
        self._keep_s = 0.0
        self.on_epoch()

    @property
    def _others(self) -> set[str]:
        return {self._view.names[index] for index in self._view.others}

    def on_epoch(self) -> None:
        """Go by the ids that the ring names, and forget what was heard of whoever had the name before."""
        for name in sorted(self._others):
            if name not in self._ages:
                self._ages[name] = int.from_bytes(self._engine.load_meta(_age_meta(name)) or b"", "big")
                if (binding := self._load(name)) is not None:
                    self._bindings[name] = self._durable[name] = binding
            node, known = self._view.membership.member(name), self._bindings.get(name)
            if node is not None and node.node_id and (known is None or known.node_id != node.node_id):
                self._put(ProcessIdentity(name, node.node_id, 0, 0), then=None)
                self._ages[name] = 0
                self._engine.put_meta(_age_meta(name), bytes(8), sync=True, callback=None)

    @property
    def bound(self) -> dict[str, int]:
        """The id to which each name is bound; this node's own is among them once it serves, for its directory may have
        been emptied."""
        own = {self.own.name: self.own.node_id} if self.may_serve else {}
        return own | {name: each.node_id for name, each in self._bindings.items()}

    # -- serving

    @property
    def may_serve(self) -> bool:
        """True unless too few of the other nodes have bound this node's name to a new directory, or one of them may
        still refuse a known one."""
        if self._view.membership.member(self.own.name) is None:
            return False
        if self.is_new and self._others:
            return len(self._bound_by) * 2 > len(self._others)
        return not self._untried

    def reset(self) -> None:
        """Wait to be let in (again)."""
        self.is_new = True
        self._bound_by.clear()

    def on_bound_by(self, name: str) -> None:
        """Note that node `name` has durably bound this one: it sent a WELCOME."""
        self._bound_by.add(name)
        self._untried.discard(name)

    def on_unreachable(self, name: str) -> None:
        """Note that node `name` cannot be asked now."""
        self._untried.discard(name)

    def stop_waiting(self) -> None:
        """Count every node that has not answered as one that cannot be asked."""
        self._untried.clear()

    # -- handshakes

    def stats(self) -> dict[str, Any]:
        """Return what every handshake of this node presents."""
        own, node = self.own, self._config.node(self.own.name)
        return {
            "host": node.host,
            "port": node.port,
            "zone": node.zone,
            "weight": node.weight,
            "cluster": self._config.cluster_name,
            "name": own.name,
            "node_id": own.node_id,
            "incarnation": own.incarnation,
            "process": own.process,
            "epoch": self._view.membership.number,
            "found": self._age.found,
            "age": self._age.durable,
            "placing": self._view.digest,
            "ring": _digest_of_before(self._config),
        }

    def check_handshake(self, stats: dict[str, Any], expected_name: str = "") -> tuple[str, str] | None:
        """Return why the other side of a handshake is refused, as (code, text), or None.  Nothing is stored."""
        name = stats["name"]
        if stats["cluster"] != self._config.cluster_name:
            return (
                "cluster",
                f"this is cluster {self._config.cluster_name!r}, not {stats['cluster']!r}; check the addresses",
            )
        if expected_name and name != expected_name:
            return "cluster", f"node {name!r} answers in the place of {expected_name!r}; check the addresses"
        if name == self.own.name:
            return "cluster", f"another process shows the name of this node, {name!r}: give it one of its own"
        if stats["epoch"] > self._view.membership.number:
            return None  # who has a later ring knows better who is who, and is about to send it
        if (refusal := self._judge_member(stats)) is not None:
            return refusal
        if stats["epoch"] == self._view.membership.number and not self._places_alike(stats):
            return "cluster", (
                f"nodes {self.own.name!r} and {name!r} have different cluster files: nodes (with zones and weights),"
                " partitions, and the replicas, q1, q2 and type of each store must be the same at all nodes"
            )
        other = ProcessIdentity(name, stats["node_id"], stats["incarnation"], stats["process"])
        return self._judge_identity(other) or self._judge_age(other, stats, is_answer=bool(expected_name))

    def _judge_member(self, stats: dict[str, Any]) -> tuple[str, str] | None:
        """Return why a node is turned away that is no member, or not any more (R44)."""
        name, node_id, epoch = stats["name"], stats["node_id"], self._view.membership
        if node_id in epoch.dead:
            return "identity", (
                f"{name} was declared dead, and ring {epoch.number} still has its place: start it once more when"
                " that is over (`kvnode ring`), and it hands over what it alone may have, and ends"
            )
        known = self._bindings.get(name)
        if name in self._others and (known is None or known.node_id == node_id):
            return None
        if node_id in epoch.former and name not in self._others:
            return None  # it hands over what it has, and ends
        if node_id in epoch.former:
            return "identity", (
                f"{name} was replaced: ring {epoch.number} has another directory under its name, so this one must not"
                " come back; it can be deleted"
            )
        self._note_candidate(stats)
        if known is None or name not in self._others:
            return CANDIDATE, f"{name} is no node of ring {epoch.number}: `kvnode join {name}` lets it in"
        return CANDIDATE, (
            f"{name} has a new data directory (id {node_id:016x}, it was {known.node_id:016x}), so it does not serve:"
            f" put the old one back, as its node left it, or, if that is gone for good, `kvnode replace {name}`"
        )

    def _note_candidate(self, stats: dict[str, Any]) -> None:
        """Remember who asked to come in; what it says of itself is a stranger's word."""
        name, host, port = stats["name"], stats.get("host"), stats.get("port")
        zone, weight = stats.get("zone"), stats.get("weight")
        if not (type(host) is str and type(port) is int and type(zone) is str and isinstance(weight, int | float)):
            return
        self._candidates.pop(name, None)
        if len(self._candidates) >= _CANDIDATES_MAX:
            del self._candidates[next(iter(self._candidates))]
        node = RingNode(name, zone, float(weight), stats["node_id"])
        self._candidates[name] = Candidate(node, (host, port)), self._now_s

    def candidates(self) -> list[tuple[Candidate, float]]:
        """Return who asks this node to come in, and for how many seconds each has not."""
        silent = [(who, self._now_s - asked_s) for who, asked_s in self._candidates.values()]
        return [(who, silent_s) for who, silent_s in silent if silent_s < _GONE_S]

    def _places_alike(self, stats: dict[str, Any]) -> bool:
        if "placing" in stats:
            return bool(stats["placing"] == self._view.digest)
        return stats.get("ring") == _digest_of_before(self._config)

    def _judge_identity(self, other: ProcessIdentity) -> tuple[str, str] | None:
        known = self._bindings.get(other.name)
        if known is None or (known.node_id == other.node_id and other.incarnation > known.incarnation):
            return None
        if known.node_id != other.node_id:
            return None  # who has left, and whose name is free or another's by now
        if other.incarnation == known.incarnation and other.process == known.process:
            return None
        return "identity", (
            f"node {other.name!r} shows incarnation {other.incarnation}, but {known.incarnation} has been seen: its"
            " data directory is a copy or an old backup, and two of them must not vote"
        )

    def _judge_age(self, other: ProcessIdentity, stats: dict[str, Any], *, is_answer: bool) -> tuple[str, str] | None:
        known, told = self._bindings.get(other.name), self._ages.get(other.name, 0)
        is_same_process = known is not None and known.process == other.process
        if is_same_process and is_answer:
            return None
        shown = stats["age"] if is_same_process else stats["found"]
        if shown >= told:
            return None
        return "identity", (
            f"the data directory of node {other.name!r} has age {shown}, but {self.own.name!r} has heard from it at age"
            f" {told}: it is a backup, or its machine went back to a snapshot, and lacks what was acknowledged since;"
            f" put the newest copy back, or {REPLACE_NODE_ADVICE} (docs/protocol.md R1, R44)"
        )

    def on_generation(self, name: str, process: int, age: int) -> None:
        """Go by what node `name` has told of its directory from now on."""
        known = self._bindings.get(name)
        if known is not None and known.process == process and age > self._ages.get(name, 0):
            self._ages[name] = age
            self._unkept.add(name)

    def tick(self, now_s: float) -> None:
        """Write down the ages that were told, durably; nobody waits for that.  At the end of a process: all of them."""
        self._now_s = now_s
        if self._unkept and now_s >= self._keep_s:
            self._keep_s = now_s + _KEEP_S
            for name in sorted(self._unkept):
                self._engine.put_meta(_age_meta(name), self._ages[name].to_bytes(8, "big"), sync=True, callback=None)
            self._unkept.clear()

    def bind(self, stats: dict[str, Any], then: Callable[[], None]) -> None:
        """Bind the name to the id and incarnation shown, and call `then` once that is durable."""
        other = ProcessIdentity(stats["name"], stats["node_id"], stats["incarnation"], stats["process"])
        is_ahead = stats["epoch"] > self._view.membership.number
        if self._durable.get(other.name) == other or other.name not in self._others or is_ahead:
            then()
            return

        def on_durable() -> None:
            self._durable[other.name] = other
            then()

        self._put(other, then=on_durable)

    def _put(self, binding: ProcessIdentity, then: Callable[[], None] | None) -> None:
        self._bindings[binding.name] = binding
        self._engine.put_meta(f"binding/{binding.name}", msgpack.packb(list(binding)), sync=True, callback=then)

    def _load(self, name: str) -> ProcessIdentity | None:
        stored = self._engine.load_meta(f"binding/{name}")
        return ProcessIdentity(*msgpack.unpackb(stored)) if stored else None


def _age_meta(name: str) -> str:
    return f"told/{name}"


def _digest_of_before(config: Config) -> int:
    """Return what nodes of earlier versions compare, so that a cluster can be upgraded node by node."""
    nodes = [[node.id, node.zone, node.weight] for node in config.nodes]
    stores = [[name, store.replicas, store.q1, store.q2] for name, store in sorted(config.stores.items())]
    packed: bytes = msgpack.packb([config.partitions, nodes, stores])
    return xxhash.xxh3_64_intdigest(packed) ^ types_digest(config)
