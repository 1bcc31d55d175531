"""Builds a client's HELLO, and validates the WELCOME with which a node answers it or announces a membership change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from kvclient.net.addressing.program import program_fields
from kvclient.wire import handshake
from kvclient.wire.client_messages import Hello
from kvclient.wire.handshake import MIN_RELEASE, PROTOCOL_VERSION, VERSION, ClientLimits, HelloFields, WelcomeFields


def hello(cluster: str, others: Mapping[str, str]) -> Hello:
    """Return the HELLO with which a client connects to the cluster of this name. `others` has its optional fields."""
    fields = {"protocol": PROTOCOL_VERSION, "cluster": cluster, "role": "client", "version": VERSION, **others}
    return Hello(cast(HelloFields, {**program_fields(), **fields}))


def why_unusable(welcome: WelcomeFields, cluster: str) -> str:
    """Return why a client cannot use the node that has sent `welcome`, or "" if it can.

    The node must belong to the cluster named `cluster`, unless that name is empty.
    """
    if (protocol := welcome.get("protocol")) != PROTOCOL_VERSION:
        return f"it uses protocol {protocol}, but this client uses {PROTOCOL_VERSION}"
    if handshake.is_too_old(welcome):
        return (
            f"it runs a release before {MIN_RELEASE}; upgrade the nodes (docs/how-to/upgrade.md), and until then use"
            " the client and the commands of their release"
        )
    lacking = handshake.missing(welcome, handshake.FOR_CLIENT)
    if lacking := lacking or handshake.missing(welcome["limits"], ClientLimits.__annotations__):
        return f"its WELCOME lacks the field {lacking!r}"
    if cluster and welcome["cluster"] != cluster:
        return f"its cluster is {welcome['cluster']!r:.80}, not {cluster!r:.80}"
    return ""
