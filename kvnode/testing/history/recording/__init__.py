"""The first stage of a history, which records the calls of all of a program's processes.

1. `connections` finds the asyncio client behind any client, `observer` intercepts its calls, and `calls` translates
   them. `callers` finds the program's line and its `waiters`. `recorder` makes `records`, with short `values`.
2. `log` keeps the records of one process. Other processes send theirs through a `journal`, and `merge` joins them.
   `gateway_callers` finds the processes behind a gateway's requests.
"""
