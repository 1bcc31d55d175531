"""A search of many tiny scenarios for a broken guarantee; see docs/development/testing.md."""
