"""The parts of the client that kvnode's own tools, gateway and test clusters need beyond the public API.

**Nothing here is promised to users.** Any release may change or remove a name, together with its callers in `kvnode`.

The tools import these names from here, so the client's modules can be rearranged without touching them. Before adding
a name, check whether the public API can do the job. This module defines nothing, and imports only modules that
`import kvclient` has already loaded, because the command line imports it at every start.
"""

from kvclient import recording, runtime
from kvclient.call_kinds import CALLS, Quorum, Shape
from kvclient.client import CONNECT_TIMEOUT_S, Partitions
from kvclient.health import (
    SERVING,
    UNRESPONSIVE,
    UP,
    default_level,
    default_quorums,
    degraded_nodes,
    describe_cause,
    disk_faults,
    evaluate,
    partitions_lacking,
    replicas_needed,
    serves_strong_calls,
)
from kvclient.item import UnmergedItem, item_content, item_expires_ms, item_from_body
from kvclient.net.addressing import url
from kvclient.net.addressing.addresses import Address, parse_seeds
from kvclient.net.addressing.program import program_named
from kvclient.net.addressing.resolver import UnknownHost
from kvclient.net.addressing.store_names import closest
from kvclient.net.addressing.tls import TlsError
from kvclient.net.addressing.url import Url, from_environment, is_url, parse_url
from kvclient.net.connections.replies import EXPIRED, UNSENT, ClientRequest, Reply
from kvclient.net.connections.welcome import hello, why_unusable
from kvclient.net.routing.pool import ConnectionPool
from kvclient.net.routing.routing_table import Table
from kvclient.operation_ids import BackdatedId
from kvclient.ops.listings import folders
from kvclient.ops.listings.all_replicas import AllReplicas
from kvclient.ops.listings.glob import Glob
from kvclient.ops.listings.progress import reporting_progress
from kvclient.ops.locks.lock import is_lock
from kvclient.ops.requests.batch import BYTES_IN_FLIGHT_MAX, IN_FLIGHT_MAX, each
from kvclient.ops.requests.write_attempts import cause_of_doubt
from kvclient.options import MAX_AGE_S_MAX, Options, key_bytes, parse_settings, parse_ttl_ms, seconds, store_prefix
from kvclient.store.prefixes import open_listing, scan_span
from kvclient.tasks import carried
from kvclient.transaction import OPERATIONS_MAX, BoundedAdd, Operation
from kvclient.units import ambiguity, parse_seconds

# fmt: off
__all__ = [  # noqa: RUF022
    # Find a cluster as `connect` does.
    "Address", "CONNECT_TIMEOUT_S", "Url", "from_environment", "is_url", "parse_seconds", "parse_seeds", "parse_url",
    # Tell why a connection has failed, or why a write's outcome is unknown.
    "TlsError", "UnknownHost", "cause_of_doubt",
    # Validate input by the client's rules, and suggest a name for a misspelled one.
    "MAX_AGE_S_MAX", "OPERATIONS_MAX", "Operation", "ambiguity", "closest", "key_bytes", "seconds", "store_prefix",
    "parse_ttl_ms",
    # Read the routing table, and evaluate the nodes' status as `Kv.health` does.
    "SERVING", "Table", "UNRESPONSIVE", "UP", "degraded_nodes", "describe_cause", "evaluate", "partitions_lacking",
    "disk_faults",
    "CALLS", "Quorum", "Shape", "default_level", "default_quorums", "parse_settings", "replicas_needed",
    "serves_strong_calls",
    # Work on a whole cluster's data with bounded concurrency.
    "AllReplicas", "BYTES_IN_FLIGHT_MAX", "IN_FLIGHT_MAX", "Partitions", "each",
    # List keys by folder or by pattern.
    "Glob", "folders", "open_listing", "scan_span",
    # Follow a long count or delete.
    "reporting_progress",
    # Convert between items and their stored form.
    "UnmergedItem", "item_content", "item_expires_ms", "item_from_body",
    # Write a key with an exact expiry time.
    "BackdatedId",
    # Bound a sum from above in a transaction.
    "BoundedAdd",
    "hello",
    "why_unusable",
    # Name the command in `kvnode top`.
    "program_named",
    # Send a request to one chosen node.
    "ClientRequest", "ConnectionPool", "EXPIRED", "Options", "Reply", "UNSENT",
    # Read a clock that tests cannot freeze, or replace the client's clock and randomness in a simulation.
    "runtime",
    # Keep a context variable of the simulator in the client's background tasks.
    "carried",
    # Reach the clients of a program under test, and find the locks that it has left.
    "is_lock", "recording",
    # Keep a test's clients off the developer's own cluster.
    "url",
]
# fmt: on
