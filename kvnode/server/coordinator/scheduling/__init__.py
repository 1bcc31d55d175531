"""The schedulers that decide when a client's request starts, and the order of all places where it can wait.

A request passes these stages in order. On a node that is not busy, it waits at none of them.

1. `FairQueue` gives each connection an equal share of every event-loop iteration. It holds requests before admission,
   and stops reading their sockets meanwhile. At `WAITING_MAX`, it disconnects the client with the most requests.
2. `admission` authorizes the request and checks the limits on requests in flight. From here on the request counts
   towards `requests_in_flight_max`, which bounds every later stage.
3. `Backlog` serves the tenants in turn, separately for each cost class (R135). A request for a key waits while the node
   is busy, and is rejected if it would wait too long (R67). A slow request, such as a scan, waits for its turn, and
   skips the remaining stages. EXPLAIN is both: it waits first as a request for a key, and then as a slow request.
4. The budget gate (`budget.gate`) holds a write while it could take a store well over its budget (R130). After a jump
   of a clock, the `TtlGate` holds a write with a TTL until the other nodes' clocks are known (R260).
5. The write fence (`cluster.write_fence`) holds a write while the type or `hash_tags` of its store changes (R121). Once
   the cluster has decided such a change, the fence holds reads too, and comes before the budget gate (R163).
6. A multi-key transaction, or the write of a large value, waits for a place in a `Window`, for at most half of its
   timeout (R209). It then passes the write fence, but not the gates again.
7. A strong operation waits in the `KeyQueue` of its key for the next round (R14). If the key's row is large,
   the round waits for a place in the `RowWindow` (R193). An eventual operation on a large CRDT waits in `CrdtWrites` or
   `ReadFanout` while they have a full step of work (R221).

Stages 4 and 5 hold a request for at most half of its timeout, and then check the conditions again. They run only at a
replica of the key. Any other node forwards the request after stage 3, and the replica continues from stage 2. Messages
between nodes pass none of the stages. A request that starts again in a new ring (`ring_change`) returns to stage 5.
"""
