"""Ends the clients that a program has not closed, and releases their locks (R228).

`loop_end` closes them with their event loop, and `process_exit` does so for a loop that is never closed. If a loop has
ended without either, `late_release` reconnects at the exit, and deletes the keys that `held_keys` still lists.

A client registers with `loop_end` and `held_keys`, whereas `late_release` uses a client. Each module therefore has its
own import layer, and this file must import none of them.
"""
