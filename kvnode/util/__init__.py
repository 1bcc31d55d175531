"""Small helpers without knowledge of the store: private files, logging and terminal-safe text."""
