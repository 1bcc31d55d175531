"""The code of `scripts/mutate`."""
