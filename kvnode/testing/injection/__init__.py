"""Injects faults into a program's calls, from inside its processes. `kvnode.faults` chooses the faults.

`injector` intercepts a call before a history records it, and `disturbance` carries out its fault.
`aimed` extends the injector, to give one fault to one chosen call.
"""
