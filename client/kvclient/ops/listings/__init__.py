"""Calls on ranges of keys: scans, folders, counts and deletes by prefix. Start with `scan`."""
