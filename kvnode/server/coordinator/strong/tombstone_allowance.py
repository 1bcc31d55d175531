"""Limits the space that strong deletes of absent keys take on full disks (R110).

Such a delete needs a tombstone to be final, but frees nothing. Without a limit, these tombstones would use up the
reserve, which the deletes of stored keys need (R68). The coordinator applies the limit before it proposes. If the
replicas did, a tombstone that only one of them accepts would have an unknown outcome, and no read could complete it.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.status import DISK_FULL
from kvnode.core.full_disk import is_stored, may_add_tombstone
from kvnode.core.model.operation import Operation
from kvnode.server.cluster.peers import Peers
from kvnode.server.replica.disk_space import DiskSpace
from kvnode.server.replica.register_cache import Registers

_ROW_BYTES: Final = 256
"""Approximate size of a tombstone's row, without its key."""


class TombstoneAllowance:
    """This coordinator's share of the reserve for tombstones of absent keys.

    The nodes have equal shares of a quarter of the reserve's room for admitted writes.
    """

    def __init__(self, peers: Peers, registers: Registers, disk: DiskSpace) -> None:
        self._peers = peers
        self._registers = registers
        self._disk = disk
        self._used_bytes = 0

    def charge(self, key: bytes, operations: list[Operation]) -> None:
        """Count the row that a round in the reserve may add. If it does not fit, flag the round's deletes instead."""
        deletes = [operation for operation in operations if may_add_tombstone(operation)]
        if not deletes or is_stored(self._registers.get(key).latest):
            return
        used_bytes = self._used_bytes + _ROW_BYTES + 2 * len(key)  # the name index also holds the key
        fits = 4 * (1 + len(self._peers.view.others)) * used_bytes <= self._disk.backlog_bytes_max
        if fits:
            self._used_bytes = used_bytes
        for operation in deletes:
            operation.may_add_row = fits

    def tick(self) -> None:
        """Renew the allowance once no node reports a full disk."""
        if self._used_bytes and not self._registers.is_disk_full:
            rows = self._peers.health_table.rows
            if all(rows[index].degraded != DISK_FULL for index in self._peers.view.others):
                self._used_bytes = 0
