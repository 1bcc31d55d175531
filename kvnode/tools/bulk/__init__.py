"""Bulk data transfer: import, export, backup, restore and salvage.

`importing`, `backup`, `restore` and `salvage` each serve the command of that name, and `exporter` serves `export`.
They share the format of a line (`jsonl`), and the handling of pipes and terminals (`pipes`).
"""
