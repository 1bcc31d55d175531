"""Check that the data directories given to `kvnode salvage` are from one cluster, and find outdated ones (R91).

Equal cluster names prove nothing, because most clusters keep the default name. The check therefore uses node ids, which
are random. Every node stores the ids of the others (R1). Two directories belong to the same cluster if they have an id
in common, either directly or through a chain of other directories.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgpack  # type: ignore[import-untyped]
import msgspec

from kvclient import ConfigError
from kvclient.net.addressing.files import read_json
from kvnode.core.membership import unpack
from kvnode.server import stopped
from kvnode.server.cluster import generation
from kvnode.server.cluster.identity import ProcessIdentity, generation_meta
from kvnode.server.storage import backends, data_dir
from kvnode.server.storage.offline import OfflineRows
from kvnode.util import destination


class _Identity(msgspec.Struct):
    """Part of a data directory's identity file, which names the node and the incarnation (start) that wrote it."""

    node_id: int
    incarnation: int
    is_bound: bool


class _Progress(NamedTuple):
    """The counters of a node's data directory, according to that directory or to a peer. They never fall (R1)."""

    node_id: int
    incarnation: int
    generation: int

    def is_behind(self, other: _Progress) -> bool:
        is_earlier = self.incarnation < other.incarnation or self.generation < other.generation
        return self.node_id == other.node_id and is_earlier


def check_paths(directories: list[Path], output: Path) -> None:
    """Raise ConfigError unless each directory holds a node's database, and `output` is outside all of them."""
    for directory in directories:
        if not backends.has_database(directory / "rows"):
            databases = filter(backends.has_database, directory.glob("*/rows"))
            inside = " ".join(sorted(str(rows.parent) for rows in databases))
            remedy = f"name the nodes' own directories: {inside}" if inside else "leave it out"
            if backends.has_database(directory):
                remedy = "name the directory that contains it"
            raise ConfigError(
                f"{directory} is not the data directory of a node (it has no database in rows/); {remedy}"
            )
        if Path(os.path.realpath(output)).is_relative_to(directory.resolve()) and output != destination.STANDARD:
            raise ConfigError(f"{output} is inside {directory}, which must stay unchanged; choose another file")


def check_settings(directories: list[Path]) -> None:
    """Raise ConfigError if the data directories differ in their cluster name or partition count.

    Raises StorageError if a directory has an unknown format.
    """
    names = {path: stopped.cluster_name(path) for path in directories}
    partitions = {path: (data_dir.read_ring(path) or {}).get("partitions") for path in directories}
    for setting, values in (("name", names), ("partitions", partitions)):
        if len(distinct := {value: path for path, value in values.items() if value}) > 1:
            raise _mixed(", ".join(f"{path} has {setting} = {value!r}" for value, path in distinct.items()))


def check_node_ids(nodes: Mapping[Path, OfflineRows]) -> None:
    """Raise ConfigError if the node ids in the data directories show that they come from different clusters.

    That is the case if the directories can be split into two groups that have no node id in common.
    """
    groups: list[tuple[set[int], list[Path]]] = []
    for path, rows in nodes.items():
        ids = _known_ids(path, rows)
        paths = [path]
        for group_ids, group_paths in [(known, members) for known, members in groups if known & ids]:
            groups.remove((group_ids, group_paths))
            ids = ids | group_ids
            paths = group_paths + paths
        if ids:
            groups.append((ids, paths))
    if len(groups) > 1:
        listed = " and ".join(f"[{', '.join(map(str, paths))}]" for _, paths in groups)
        raise _mixed(f"{listed} know no node id in common")


def outdated(nodes: Mapping[Path, OfflineRows]) -> list[Path]:
    """Return the data directories that are out of date compared with the others in `nodes`.

    A directory is out of date if it has an older ring. So is an old copy, such as a disk snapshot: another directory
    has seen a later start (incarnation) or later writes (generation) of the same node, or is itself a later copy.

    An outdated directory can bring back deleted keys. The newer directories may lack the tombstones of those keys,
    because a tombstone is removed once all current members have it (R35).
    """
    epochs = {}
    own = {}
    seen = []
    for path, rows in nodes.items():
        probe = rows.uncounted()
        if ring := data_dir.read_ring(path):
            epochs[path] = ring["epoch"]
        if identity := _identity(path):
            own[path] = _Progress(identity.node_id, identity.incarnation, _read_generation(probe, generation.META))
            seen.append(own[path])
        seen += [
            _Progress(peer.node_id, peer.incarnation, _read_generation(probe, generation_meta(peer.name)))
            for peer in _peers(probe)
        ]
    behind = {path for path, epoch in epochs.items() if epoch < max(epochs.values())}
    return sorted(behind | {path for path, progress in own.items() if any(map(progress.is_behind, seen))})


def _read_generation(rows: OfflineRows, name: str) -> int:
    return int.from_bytes(rows.load_meta(name) or b"", "big")


def _peers(rows: OfflineRows) -> list[ProcessIdentity]:
    return [ProcessIdentity(*msgpack.unpackb(value)) for _, value in rows.scan_meta("binding/")]


def tagged_stores(directories: Iterable[Path]) -> list[str]:
    """Return the stores with the setting `hash_tags` (R162), according to the newest ring in `directories`."""
    rings = filter(None, map(data_dir.read_ring, directories))
    return list(max(rings, key=lambda ring: ring["epoch"], default={}).get("hash_tags", ()))


def _identity(path: Path) -> _Identity | None:
    is_intact = stopped.cluster_name(path) is not None
    return msgspec.convert(read_json(path / data_dir.IDENTITY_FILE), _Identity) if is_intact else None


def _known_ids(path: Path, rows: OfflineRows) -> set[int]:
    """Return the ids of all nodes that a data directory records.

    The set is empty if the directory is damaged and no peer's id can be read from it.
    """
    probe = rows.uncounted()
    ids = {peer.node_id for peer in _peers(probe)}
    for name, value in probe.scan_meta("ring"):
        if name == "ring":
            epoch = unpack(value)
            ids.update(epoch.former, epoch.dead, (node.node_id for node in epoch.ring.nodes))
    identity = _identity(path)
    if not ids and (rows.damage or probe.damage):
        return set()
    if identity is not None and identity.is_bound:
        ids.add(identity.node_id)
    return ids - {0}


def _mixed(evidence: str) -> ConfigError:
    return ConfigError(f"the directories belong to different clusters ({evidence}); salvage one cluster at a time")
