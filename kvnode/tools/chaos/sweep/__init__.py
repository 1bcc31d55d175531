"""`kvnode chaos --sweep`: one run for each call site and fault, as SQLite tests its handling of I/O errors.

`driver` leads through the `trials`, `runner` carries out each run, and `verdict` classifies it. `stores` resets the
data, `streams` has the program's input and output, and `report` has the result, for `terminal` and `page`.
`kvnode.testing.injection.aimed` injects the faults.
"""
