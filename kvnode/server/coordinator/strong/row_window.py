"""A window on the bytes of large rows for which a coordinator has a round or a quorum read running (R193).

Every replica loads the row, and a round that keeps the value, such as a touch, also sends and stores it again. The
window bounds that work, however small the requests are. It is a weighted semaphore with a FIFO queue.

A key holds its place for one batch, and never while it waits for a transaction, so the window cannot cause a deadlock.
A row that is larger than the window enters whenever the window has any room.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvnode.core.model.crdt import STEP_BYTES_MAX, work_bytes
from kvnode.core.model.operation import Operation
from kvnode.core.paxos.register import visible_body
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.strong.commits import Commits
from kvnode.server.coordinator.strong.key_queue import BATCH_MAX, KeyQueue
from kvnode.server.replica.load_meter import COUNTED_BYTES_MIN
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

_CRDT_ROUNDS_MAX: Final = 4
"""How many full rounds of CRDT operations fit in the window. One reply can make all of them compute at once."""
_HELD_S_MAX: Final = 5.0
"""How long a batch keeps its place. One that waits for a silent replica must not stop the other keys."""


class RowWindow:
    """The keys with a large row that are running, and those that wait for their turn."""

    def __init__(self, rpcs: RpcTable, registers: Registers, commits: Commits, bytes_max: int) -> None:
        self._rpcs = rpcs
        self._registers = registers
        self._commits = commits
        self._bytes_max = self._free_bytes = bytes_max
        self._held: dict[bytes, tuple[int, float]] = {}
        """The size of each running key's row, and the monotonic time at which it entered."""
        self._waiting: dict[bytes, Callable[[], None]] = {}
        self._resumed_key = b""
        """The key that is being resumed, and so may pass the waiting ones."""
        self._is_armed = False

    def has_room(self, queue: KeyQueue, resume: Callable[[KeyQueue, int], None]) -> bool:
        """Return whether the key's row may be used for a batch now. If not, pause the queue (R192, R193).

        `resume` is then called with the queue and its present ticket when it may ask again.
        """
        key = queue.key
        registers = self._registers
        self.leave(key)
        if queue.is_idle:
            return True
        is_resumed = key == self._resumed_key
        if is_resumed:
            self._commits.flush()  # while the replicas still have the previous keys' rows in memory
        # Loading another large row now would block the event loop. A resumed key has already waited for its turn.
        if registers.loads.is_full and registers.peek(key) is None and not is_resumed:
            registers.loads.when_free(partial(resume, queue, queue.ticket))
        else:
            state = registers.get(key).latest
            size_bytes = held_bytes(state)
            if queue.placement.is_crdt:
                size_bytes = max(size_bytes, self._crdt_weight(visible_body(state), queue.waiting[:BATCH_MAX]))
            if size_bytes < COUNTED_BYTES_MIN or self.enter(key, size_bytes):
                return True
            self._waiting[key] = partial(resume, queue, queue.ticket)
        queue.batch = []
        queue.known = None
        queue.pause()
        return False

    def _crdt_weight(self, body: bytes, operations: list[Operation]) -> int:
        """Return the part of the window that a round of `operations` on the CRDT `body` takes by its work (R221)."""
        work = len(body) + sum([work_bytes(body, step.crdt_op) for each in operations for step in each.steps])
        return self._bytes_max * min(work, STEP_BYTES_MAX) // (_CRDT_ROUNDS_MAX * STEP_BYTES_MAX)

    def enter(self, key: bytes, size_bytes: int) -> bool:
        """Give a place to `key`. Return False if it must wait."""
        assert key not in self._held, "the bytes of its first place would never be freed"
        if self._free_bytes <= 0 or (self._waiting and key != self._resumed_key):
            return False
        self._free_bytes -= size_bytes
        self._held[key] = size_bytes, self._rpcs.event_clock.now_s()
        return True

    def leave(self, key: bytes) -> None:
        """Free the place of `key`, if it has one."""
        if key in self._held:
            self._free_bytes += self._held.pop(key)[0]
            if self._waiting and not self._is_armed:
                self._is_armed = True
                self._rpcs.pause(self._resume, 0.0)

    def tick(self, now_s: float) -> None:
        """Free the places that have been held for too long."""
        for key, (_, since_s) in list(self._held.items()):
            if now_s - since_s >= _HELD_S_MAX:
                self.leave(key)

    def _resume(self) -> None:
        self._is_armed = False
        self._rpcs.batcher.hold()  # the rounds share their messages (R97)
        try:
            while self._waiting and self._free_bytes > 0 and not self._is_armed:
                self._resumed_key = next(iter(self._waiting))
                self._waiting.pop(self._resumed_key)()
        finally:
            self._resumed_key = b""
            self._rpcs.batcher.release()
