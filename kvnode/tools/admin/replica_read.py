"""Read a key from one specific replica (`kvnode get --at n3`).

A replica serves an eventual read with r=1 from its local copy. A node that is not a replica of the key would forward
the read, so such a node is rejected.
"""

from __future__ import annotations

from kvclient import InvalidRequest, Item
from kvclient.internal import item_from_body, key_bytes, store_prefix
from kvclient.wire.client_messages import Get
from kvnode.tools.admin import probe
from kvnode.tools.admin.target import Target

TIMEOUT_S = 5.0


async def get(found: Target, node: str, store: str, key: str, timeout_s: float) -> Item | None:
    """Return the item in `node`'s local copy, or None if the key is absent there.

    Raises InvalidRequest if `node` is not a replica of the key, and ProbeError if it does not reply.
    """
    name = store_prefix(store) + key_bytes(key)
    table = await probe.table(found.addresses, found.cluster)
    owners = [table.names[index] for index in table.preference[table.partition(name)]][: table.settings(store).replicas]
    if node not in owners:
        raise InvalidRequest(f"--at {node} is not a replica of this key; the replicas are {', '.join(owners)}")
    given = dict(zip(found.names, found.addresses, strict=True))
    host, port = given.get(node, table.addresses[table.names.index(node)])
    query = Get(number=1, name=name, strong=0, r=1, timeout_ms=max(1, int(timeout_s * 1000)), explain=1)
    reply = await probe.request(host, port, found.cluster, query, timeout_s)
    return item_from_body(key, reply.message.body, reply.message.explanation)
