"""Errors of the storage layer."""

REPLACE_NODE_ADVICE = (
    "move its directory away, start it with an empty one, and let `kvnode replace` give it what the other replicas have"
)
"""What to do with a node that lost rows (R44)."""


class StorageError(Exception):
    """The data directory or a row in it cannot be used; the text says which and what to do."""


class DamagedRow(StorageError):
    """Stored data fails its checksum: the node must stop and say so (R46, R47); never served, never mended in place.

    It is made with what is damaged and how; what a person can do about it is the same for all.
    """

    def __init__(self, damage: str) -> None:
        super().__init__(
            f"{damage}; this node's data cannot be trusted, so it must stay out: {REPLACE_NODE_ADVICE}"
            " (docs/protocol.md R44, R46, R47)"
        )
