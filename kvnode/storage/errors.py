"""Errors of the storage layer."""

REPLACE_NODE_ADVICE = (
    "move its directory away, start it with an empty one, and let `kvnode replace` give it what the other replicas have"
)
"""The remedy, for error messages, when a node has lost data (R44)."""


class StorageError(Exception):
    """The data directory or one of its rows cannot be used. The message gives the problem and the remedy."""


class DamagedRow(StorageError):
    """Stored data is corrupt. It is never served or repaired in place, and the node must stop (R46, R47).

    The argument describes the corruption, and the constructor appends the remedy.
    """

    def __init__(self, damage: str) -> None:
        super().__init__(
            f"{damage}; this node's data cannot be trusted, so it must stay out: {REPLACE_NODE_ADVICE}"
            " (docs/protocol.md R44, R46, R47)"
        )
