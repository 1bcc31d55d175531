"""The thin client: gets, puts and deletes, alone or in batches. It imports no other package of `ops`.

`call` sends the first attempt, which nearly always succeeds. Otherwise `read`, `eventual_write` or `strong_write`
continues, and `retry` chooses the nodes.
"""
