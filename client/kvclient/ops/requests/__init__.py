"""The thin client: gets, puts and deletes, alone or in batches. It imports no other package of `ops`.

A call begins in `kvclient.store.keys`, and `kvclient.consistency` chooses its W, R and version check.

`call` sends the first attempt, which nearly always succeeds. Otherwise `read`, `eventual_write` or `strong_write`
continues, and `retry` chooses the nodes.
"""
