"""Mutants: deliberate protocol bugs that the simulator must detect."""
