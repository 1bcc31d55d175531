"""Errors of the storage layer."""

REPLACE_NODE_ADVICE = (
    "move the data directory aside, start the node with an empty one, and run `kvnode replace` to rebuild it from the"
    " other replicas; if most nodes have lost data, keep the directory instead and use `kvnode salvage`"
)
"""The advice that error messages give when a node has lost data and must be replaced (R44)."""


class StorageError(Exception):
    """The data directory or one of its rows cannot be used. The message gives the problem and the remedy."""


class SnapshotLost(StorageError):
    """A backup's snapshot cannot be read any more. The node's own rows are not affected (R68)."""


class DamagedRow(StorageError):
    """Stored data is corrupt. It is never served or repaired in place, and the node must stop (R46, R47).

    Pass a description of the corruption to the constructor, which appends the remedy to the message.
    """

    def __init__(self, damage: str) -> None:
        self.damage = damage
        super().__init__(f"{damage}; this node cannot serve from damaged data: {REPLACE_NODE_ADVICE}")
