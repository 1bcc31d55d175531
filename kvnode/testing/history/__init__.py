"""`kvnode.History`: records the calls of a user's program, and checks them. Its stages are, in order:

1. `connections` finds the asyncio client behind any client, `calls` observes it through its hook, and `callers`
   finds the program's line. `recorder` makes `records` of the calls, with short names for `values`.
2. `log` keeps the records of one process. Other processes send theirs through a `journal`, and `merge` joins them.
   `gateway_callers` finds the processes behind a gateway's requests.
3. `origins` prepares each key for `kvnode.testing.checker`, which finds broken promises. `segments` divides a busy key.
   `locks` checks the holders of locks, and `transactions` the order across keys.
4. `anomalies` finds the stale reads and lost updates that the promises allow, with the `pairing` of reads and writes.
   `fencing` finds the writes under a lost lock, and `costs` counts what each fault cost.
5. `report` presents the `findings`, in the text of `wording`. Its `page` has `charts` of `client_stats`.

`history` starts and ends a recording, and `check` runs stages 3 and 4.

For faults at the program's calls, `injector` intercepts a call before stage 1, `disturbance` carries out its fault, and
`injection_report` lists them. `sweep` extends the injector for `kvnode chaos --sweep`.
"""
