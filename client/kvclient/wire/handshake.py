"""The fields of `Hello` and `Welcome`, and the versions that may talk to each other.

The decoder checks the type of each field, and drops the fields that it does not know. It requires none, so that a peer
that is too old is told so, whatever its handshake lacks. The receiver then checks with `missing` that the fields of the
sender's role are there.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final, Literal, TypedDict

from msgspec import Meta

PROTOCOL_VERSION: Final = 1
VERSION: Final = 17
"""The feature version of this release. Every handshake has it."""
MIN_VERSION: Final = 16
"""The feature version of the previous release. Nodes and clients refuse anything older in the handshake (R137)."""
MIN_RELEASE: Final = "0.13"
"""The release that has `MIN_VERSION`, for messages."""

PURPOSE_EXTRA: Final = "extra"
"""The `purpose` of a client's optional extra connection, which a node may refuse near its connection limit (R128)."""
PURPOSE_OPERATOR: Final = "operator"
"""The `purpose` of an admin command's connection, which a node accepts even at its connection limit (R128)."""

PROGRAM_CHARACTERS_MAX: Final = 64
"""A node cuts a longer `program` to this length."""

Unsigned = Annotated[int, Meta(ge=0)]


class Greeting(TypedDict, total=False):
    """The fields that `Hello` and `Welcome` share. Most describe a node, so a client's `Hello` lacks them.

    A client's `Welcome` omits the fields that only other nodes may see (R1, R89). A node of 0.13 sends 0 for them.
    """

    protocol: int
    version: int
    cluster: str
    """The cluster's name. A client may send "" to accept any."""
    zone: str

    name: str
    host: str
    port: Annotated[int, Meta(ge=0, le=65_535)]
    weight: float
    node_id: Unsigned
    incarnation: Unsigned
    process: Unsigned
    epoch: Unsigned
    found: Unsigned
    """The generation of the data directory when the process started.

    The generation is a durable counter that grows as the directory changes, so that peers can detect a rollback (R1).
    """
    age: Unsigned
    """The current generation."""
    placing: int
    """A hash of the placement of the replicas."""
    types: int
    """A hash of the stores' types."""
    restored_from: str
    """A digest of the backup from which the node was restored, or "" (R147)."""
    node_ids: list[int]
    """The ids of the present and former members (R154)."""
    bound: list[str] | Literal[0] | None
    """The names of the nodes whose ids the sender has stored, or None if it has never served (R189)."""


class HelloFields(Greeting, total=False):
    """The fields of `Hello`."""

    role: Literal["client", "node"]
    purpose: str
    """PURPOSE_EXTRA or PURPOSE_OPERATOR. An ordinary connection has none."""
    token: str
    client: str
    """A random id of 16 hex digits, by which a test cluster tells its writers apart."""
    program: str
    """The name of the client's program, without its arguments (R264)."""
    pid: Unsigned
    instance: str
    """A random id of the client's process, of 16 hex digits."""


class ClientLimits(TypedDict, total=False):
    """The settings of [limits] that a client needs."""

    value_bytes_max: int
    timeout_s: float
    timeout_s_max: float
    link_requests_max: int
    scan_page_max: int
    max_offset_ms: int


class WelcomeFields(Greeting, total=False):
    """The fields of `Welcome`. Only a client gets the routing table, which begins with `nodes`."""

    time_ms: int
    serving: bool
    restored_ms: int
    """When a backup was last restored into the running cluster, or 0 (R190)."""
    degraded: str
    """See `HealthUpdate`."""

    nodes: list[tuple[str, str, int]]
    """The name, host and port of each node."""
    zones: dict[str, str]
    """The zone of each node, by name."""
    partitions: int
    preference: list[list[int]]
    """For each partition, the indexes in `nodes` of its replicas, best first, followed by some fallbacks."""
    stores: Mapping[str, Mapping[str, Any]]
    """The settings of each store, by the field names of `kvnode.config.StoreConfig`."""
    added_stores: list[str]
    """The stores that a change of settings has added (R120)."""
    limits: ClientLimits
    dead_ranks: list[list[int]]
    """For each partition, the positions at which `preference` omits a dead node (R183). Absent if none is dead."""


FROM_NODE: Final = (
    "version", "cluster", "name", "host", "port", "zone", "weight", "node_id", "incarnation", "process", "epoch",
    "found", "age", "placing", "types", "restored_from", "node_ids", "bound",
)  # fmt: skip
"""The fields that a node requires in the handshake of another node."""
FOR_CLIENT: Final = (
    "cluster", "name", "node_id", "epoch", "node_ids", "time_ms", "serving", "degraded", "nodes", "zones", "partitions",
    "preference", "stores", "added_stores", "limits",
)  # fmt: skip
"""The fields that a client requires in `Welcome`."""


def is_too_old(greeting: Greeting) -> bool:
    """Return whether a handshake comes from a release before the previous one (R137)."""
    return greeting.get("version", 0) < MIN_VERSION


def missing(fields: Mapping[str, object], required: Iterable[str]) -> str:
    """Return the first of the `required` names that `fields` lacks, or ""."""
    return next((name for name in required if name not in fields), "")
