"""Bulk data transfer: import, export, backup and restore."""
