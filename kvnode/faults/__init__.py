"""Chooses and describes faults, for real and simulated clusters alike. Other packages carry them out.

For the faults of nodes, `interface` is what a test calls, `schedule` draws random faults, `partition` is the notation
for a split network, and `fault_log` remembers what happened when. `kvnode.local` and `kvnode.testing.simulated`
implement the interface.

For the faults of a program's calls, `sites` says where they occur, `injections` names their kinds, and `call_faults`
decides which call gets which. It counts them in the `site_table`, and spares the calls that `retries` recognizes.
`kvnode.testing.injection` carries them out.
"""
