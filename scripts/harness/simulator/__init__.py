"""Deterministic simulation testing: random scenarios on virtual time, checked by an oracle."""
