"""The checker of recorded histories. `rules` states the guarantees, and `check` applies them.

A history is a list of `operation`s, which `history` records and `lines` stores. `keyed` splits it by key. For each key,
`guarantees` has `ordering` search for an order of its `events`, and `versions` and `convergence` add their own checks.
The result is a `report`, which `timeline` draws.
"""
