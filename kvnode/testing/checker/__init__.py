"""The checker of recorded histories. `rules` states the guarantees, and `check` applies them."""
