"""The second stage of a history: `check` turns a recording into `findings`, which `wording` describes.

1. `origins` prepares each key for `kvnode.testing.checker`, which finds broken promises. `segments` divides a busy key.
   `locks` checks the holders of locks, and `transactions` the order across keys.
2. `anomalies` finds the stale reads and lost updates that the promises allow, with the `pairing` of reads and writes.
   `fencing` finds the writes under a lost lock, and `costs` counts what each fault cost.
"""
