"""Quietly ends the clients that a program has not closed. It releases no lock, because the work may go on (R228).

`loop_end` closes their sockets with their event loop, and `process_exit` does so for a loop that is never closed.

The connection pool registers with `loop_end`, whereas `process_exit` needs a part of `net`. Each module therefore has
its own import layer, and this file must import neither.
"""
