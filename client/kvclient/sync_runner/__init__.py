"""Runs the async client for `kvclient.sync` on an event loop in a background thread, one per process.

`shared` gives each process its thread, `thread` passes calls to the thread's loop, and `job` is one such call.
`event_loop` creates the loop. `blocks` gives locks their blocking form, and `iterators` does so for watches.
"""
