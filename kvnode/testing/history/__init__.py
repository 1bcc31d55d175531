"""`kvnode.History`: records the calls of a user's program, and checks them. Its stages are, in order:

1. `clients` finds the asyncio client behind any client, and `calls` wraps the methods of its stores.
2. `log` keeps the calls of each key.
3. `origins` prepares them for `kvnode.testing.checker`, which finds broken promises. `segments` divides a busy key.
4. `anomalies` finds the stale reads and lost updates that the promises allow.
5. `report` presents both, in the sentences of `wording`.

`history` runs the stages.
"""
