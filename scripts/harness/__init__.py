"""Fault-injection harnesses and history checkers, shared by the scripts and the tests."""
