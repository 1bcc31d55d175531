"""Nemeses: the faults that a chaos run injects into real processes."""
