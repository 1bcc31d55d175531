"""The configuration reference, from the declarations of the settings."""

from __future__ import annotations

import re
from collections.abc import Iterator

from kvnode.config.descriptions import INTRODUCTION, describe, describe_edits
from kvnode.config.schema import format_value
from kvnode.config.tables import TABLES
from scripts.generators.reference.markdown import ROOT, definitions, prose

VARIABLES = {
    "KVNODE_URL": "Clients and commands: the connection URL to use if no argument or option selects a cluster.",
    "KVNODE_ZONE": "Clients, commands and gateways: the zone in which they run, whose replicas they then prefer.",
    "KVNODE_TRACING": "Clients: `true` creates OpenTelemetry spans, and `keys` also records keys in them.",
    "KVNODE_CA": "Clients and commands: the PEM file of the cluster's CA. Setting it turns TLS on.",
    "KVNODE_CERT": "Clients and commands: the user's certificate.",
    "KVNODE_KEY": "Clients and commands: the private key of that certificate.",
    "KVNODE_TOKEN": "Clients and commands: the user's access token, as an alternative to a certificate.",
    "KVNODE_TOKEN_FILE": "Clients and commands: a file that holds the access token, read for each new connection.",
    "KVNODE_LOG_LEVEL": "The default of `--log-level`.",
    "KVNODE_LOG_JSON": "The default of `--log-json`.",
    "KVNODE_METRICS_AT": "Nodes: the metrics port, overriding `[metrics] port`.",
    "KVNODE_MACHINE": "Nodes: the machine's name, for `kvnode status`. Without it, nodes on one kernel are one host.",
    "KVNODE_MACHINE_ZONE": "Nodes: the machine's real zone, with which `kvnode status` checks the ring's zones.",
    "KVNODE_STAY_AFTER_LEAVE": "Nodes: with 1, the process stays idle and ready after `kvnode leave`, until stopped.",
    "KVNODE_LOCK_TOKEN": "Set by `kvnode lock` for its command: the fencing token of the lease.",
    "KVNODE_LOCKS_HELD": "Set by `kvnode lock` for its command, so that a nested call can detect a deadlock.",
    "KVNODE_RECORDING": "Set by `kvnode chaos` and `kvnode.History`: the directory in which clients record calls.",
    "KVNODE_CLOCK_OFFSET_MS": "Nodes, for tests: milliseconds to add to the wall clock.",
    "KVNODE_HOLD_REPAIR": "Nodes, for tests: 1 holds background repair. `kvnode up --hold-repair` sets it.",
    "KVNODE_FAULTS": "Nodes, for tests: a directory of files that inject clock and disk faults.",
    "KVNODE_PEERS": "Nodes, for tests: a JSON file that overrides peer addresses. `kvnode up --proxied` sets it.",
    "KVNODE_TAP": "Nodes, for the lab: a file in which the node records its messages.",
    "KVNODE_WRITERS": "Nodes, for tests: a directory in which they note when each client last wrote.",
    "KVNODE_COMPILE": "Builds: `0` installs pure Python, and `1` fails if the modules cannot be compiled.",
    "KVNODE_PYTHON": "`scripts/test`, `scripts/demo` and `.ci/run`: the Python with which they create `.venv-dev`.",
    "DAPR_API_TOKEN": "Gateway: the token that callers must send. It is required with users, or beyond loopback.",
    "DAPR_API_TOKEN_FILE": "Gateway: a file that holds that token.",
    "DAPR_COMPONENTS_SOCKETS_FOLDER": "Component: the directory in which Dapr sidecars look for its socket.",
}


def page() -> Iterator[str]:
    """Yield the page. Raises ValueError for a setting or an environment variable without a description."""
    yield "# Configuration"
    yield "`kvnode init` writes [cluster.toml](../../cluster.toml). With `--full`, the file lists every setting."
    yield from map(prose, INTRODUCTION)
    yield "Each setting is shown with its default, and with the values that it accepts."
    for title, fields in TABLES.items():
        yield f"## `{title}`"
        yield describe_edits(fields)
        yield definitions(_rows(fields))
    yield "## `[users.NAME]`"
    yield "[Securing a cluster](../how-to/secure.md) describes users, their tokens and their permissions."
    yield "## Environment variables"
    yield definitions((f"`{name}`", text) for name, text in VARIABLES.items())
    sources = "".join(path.read_text("utf-8") for root in ("kvnode", "client") for path in (ROOT / root).rglob("*.py"))
    if missing := set(re.findall(r'"(KVNODE_[A-Z_]+)"', sources)) - VARIABLES.keys():
        raise ValueError(f"describe {', '.join(sorted(missing))} in {__file__}")


def _rows(fields: type) -> Iterator[tuple[str, str]]:
    for key, setting in describe(fields).items():
        default = "" if setting.is_required or setting.default is None else f" = {format_value(setting.default)}"
        yield f"`{key}{default}` ({'required; ' if setting.is_required else ''}{setting.accepted})", setting.description
