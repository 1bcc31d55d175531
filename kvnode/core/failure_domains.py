"""Computes which single zones, hosts and nodes a cluster can lose while every key keeps its quorums (R125)."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from kvnode.core.quorum import Quorums


class Location(NamedTuple):
    """The failure domains of a node, from the largest to the smallest."""

    zone: str
    host: str
    node: str


def host_name(host: str) -> str:
    """Normalize a host name for comparison: convert it to lower case, and "localhost" to "127.0.0.1"."""
    name = host.lower()
    return "127.0.0.1" if name == "localhost" else name


def zone_spellings(zones: Iterable[str]) -> list[list[str]]:
    """Return the distinct zones, in groups that differ only in case, separators or invisible characters."""
    groups: dict[str, list[str]] = {}
    for zone in sorted(set(zones)):
        visible = "".join([each for each in unicodedata.normalize("NFKC", zone) if unicodedata.category(each) != "Cf"])
        groups.setdefault(re.sub(r"[\s_\u2010-\u2015-]+", " ", visible.casefold()).strip(), []).append(zone)
    return list(groups.values())


def has_zones(nodes: Iterable[Location]) -> bool:
    """Return whether some node has a zone that is not merely named after its host."""
    return any(host_name(node.zone) not in ("", node.host) for node in nodes)


def critical_domains(
    nodes: Sequence[Location],
    preference: Iterable[Sequence[int | None]],
    stores: Collection[Quorums],
    down: Collection[str],
    *,
    with_zones: bool | None = None,
) -> dict[str, list[str]]:
    """Return the zones, hosts and nodes whose loss would leave some key without a quorum.

    The result maps "zone", "host" and "node" to lists of names. "zone" is included if `with_zones`, which defaults to
    `has_zones(nodes)`. Different spellings of a zone count as one zone.

    `preference` holds each partition's preference list, as indexes into `nodes`, or None for a node that is declared
    dead. `down` names the nodes that are already lost. Stores with one replica are ignored, unless all stores have only
    one.
    """
    one_spelling = {zone: group[0] for group in zone_spellings([node.zone for node in nodes]) for zone in group}
    nodes = [Location(one_spelling[node.zone], node.host, node.node) for node in nodes]
    checked = [sizes for sizes in stores if sizes.n > 1] or list(stores)
    needs = {(sizes.n, max(sizes.q1, sizes.q2)) for sizes in checked}
    replica_sets = {(frozenset(order[:n]), quorum) for order in preference for n, quorum in needs}
    critical: set[tuple[str, str]] = set()
    for replicas, quorum in replica_sets:
        live = [nodes[index] for index in replicas if index is not None and nodes[index].node not in down]
        # If the quorum is already gone, the keys lack it after the loss of any domain.
        candidates = live if len(live) >= quorum else nodes
        nodes_by_domain = Counter(domain for node in candidates for domain in _domains(node))
        critical.update(domain for domain, lost in nodes_by_domain.items() if len(live) - lost < quorum)
    if with_zones is None:
        with_zones = has_zones(nodes)
    kinds = ("zone", "host", "node") if with_zones else ("host", "node")
    return {kind: sorted(name for of_kind, name in critical if of_kind == kind) for kind in kinds}


def _domains(node: Location) -> list[tuple[str, str]]:
    return [("zone", node.zone), ("host", node.host), ("node", node.node)]
