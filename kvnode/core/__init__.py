"""The protocol logic, as pure functions and small state machines without I/O.

No module here uses a clock, randomness, an event loop, a socket or a file. Time and random numbers are passed as
arguments, and effects are returned as values. This lets the simulator run a whole cluster deterministically from one
seed, and lets a reader check the code against the protocol rules without thinking about I/O.
"""
