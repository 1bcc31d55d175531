"""The first stage of a history, which records the calls of all of a program's processes.

1. `connections` finds the asyncio client behind any client, `calls` observes it through its hook, and `callers`
   finds the program's line. `recorder` makes `records` of the calls, with short names for `values`.
2. `log` keeps the records of one process. Other processes send theirs through a `journal`, and `merge` joins them.
   `gateway_callers` finds the processes behind a gateway's requests.
"""
