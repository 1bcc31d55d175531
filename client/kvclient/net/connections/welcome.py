"""Builds a client's HELLO, and validates the WELCOME with which a node answers it or announces a membership change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvclient.wire import client_messages as m


def hello(cluster: str, credentials: Mapping[str, str]) -> m.Hello:
    """Return the HELLO with which a client connects to the cluster of this name."""
    fields = {"protocol": m.PROTOCOL_VERSION, "cluster": cluster, "role": "client", "version": m.VERSION}
    return m.Hello({**fields, **credentials})


def check_welcome(stats: dict[str, Any], cluster: str) -> None:
    """Validate the fields `stats` of a node's handshake reply. Raises KeyError with the name of an invalid field.

    The node must belong to the cluster named `cluster`, unless that name is empty.
    """
    expected = {
        **m.WELCOME_FIELDS,
        "nodes": list,
        "partitions": int,
        "preference": list,
        "stores": dict,
        "limits": dict,
        "serving": bool,
    }
    for name, kind in expected.items():
        if type(stats.get(name)) is not kind:
            raise KeyError(name)
    if type(stats.get("version", 1)) is not int:
        raise KeyError("version")
    if type(ids := stats.get("node_ids", [])) is not list or any(type(each) is not int for each in ids):
        raise KeyError("node_ids")
    if stats["protocol"] != m.PROTOCOL_VERSION:
        raise KeyError(f"protocol: the node uses {stats['protocol']}, this client uses {m.PROTOCOL_VERSION}")
    if cluster and stats["cluster"] != cluster:
        raise KeyError(f"cluster: it is {stats['cluster']!r:.80}, not {cluster!r:.80}")
    for name in ("value_bytes_max", "timeout_s", "timeout_s_max", "link_requests_max", "scan_page_max"):
        if type(stats["limits"].get(name)) not in (int, float):
            raise KeyError(f"limits.{name}")
