"""Gives one fault to one chosen call. This part of `kvnode chaos --sweep` runs inside the program and the gateway.

`injector` intercepts the calls. `aimed_faults` writes them to the run's `trace`, and gives one of them the run's fault.
`stale_reads` decides what a read may miss, and `dapr_locks` which lock a write through the gateway may lose. `runners`
recognizes test runners, and `handling` follows the error.
"""
