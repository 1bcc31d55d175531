"""Checkers for recorded histories: linearizability, serializability, sessions and convergence."""
