"""The reads that one `atomically` call makes at the nodes, and their validation without a commit (R58).

If a function only reads or has raised, all its keys are read a second time. Versions are never reused, so if no version
has changed, the values were a consistent snapshot. If the keys keep changing, they are read under locks on the nodes,
which gives a snapshot that needs no second read.
"""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from kvclient.ops.requests import read
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.transactions import transact
from kvclient.ops.transactions.handle import unwrap
from kvclient.ops.transactions.run_state import Run
from kvclient.recording import TransactionObserver
from kvclient.state.session import SessionVersions
from kvclient.transaction import OPERATIONS_MAX
from kvclient.wire.client_messages import Get
from kvclient.wire.values import body_version


class Reads:
    """Reads keys strongly for one call. A body is a key's encoded version and value, which may be a tombstone."""

    def __init__(
        self,
        context: ClientContext,
        seen: SessionVersions,
        observer: TransactionObserver | None,
        began_s: float,
        timeout_s: float,
    ) -> None:
        self._context = context
        self._seen = seen
        self._observer = observer
        self._began_s = began_s
        self._deadline_s = began_s + timeout_s
        self.reread: dict[bytes, bytes] = {}
        """The bodies that the last validation read. The next run uses them instead of reading again."""
        self._snapshot: dict[bytes, bytes] = {}
        """The bodies that were last read under locks."""

    def left_s(self) -> float:
        """Return the seconds until the call's deadline."""
        return self._deadline_s - self._context.loop.time()

    def fetch(self, name: bytes) -> Awaitable[bytes]:
        """Read the body of a key. Raises the errors of a strong `get`."""
        return self._get(name) if self._observer is None else self._observer.read(name, partial(self._get, name))

    async def _get(self, name: bytes) -> bytes:
        message = Get(number=0, name=name, strong=1, r=0, timeout_ms=max(1, int(self.left_s() * 1000)), explain=0)
        return self.noted(name, (await read.get(self._context, message, self._deadline_s)).body)

    def noted(self, name: bytes, body: bytes) -> bytes:
        """Tell the caller's session that it has seen `body`, and return that."""
        if body:
            self._seen.note(name, body_version(body))
        return body

    async def are_consistent(self, run: Run, *, may_lock: bool) -> bool:
        """Return whether the checked reads of `run` were all current at one moment of this call."""
        bodies = run.checked_bodies()
        if (len(bodies) < 2 and not run.has_shared_reads) or bodies.items() <= self._snapshot.items():
            return True
        if may_lock and len(bodies) > 1 and await self._read_locked(bodies):
            self.reread = dict(self._snapshot)
        else:
            self.reread = unwrap(await each(bodies, self.fetch))
        return self.reread == bodies

    async def are_current(self, run: Run) -> bool:
        """Return whether the checked reads of `run` are all still current."""
        bodies = run.checked_bodies()
        return unwrap(await each(bodies, self.fetch)) == bodies

    async def _read_locked(self, bodies: dict[bytes, bytes | None]) -> bool:
        """Read the keys of `bodies` into `_snapshot` while they are locked on the nodes. Return True on success."""
        size = sum(len(name) + len(body or b"") for name, body in bodies.items())
        is_too_large = len(bodies) > OPERATIONS_MAX or size > self._context.router.table.value_bytes_max // 2
        if is_too_large or self.left_s() <= 0:
            return False
        locked = await transact.read_locked(self._context, list(bodies), self.left_s(), self._began_s)
        if locked is not None:
            self._snapshot = {name: self.noted(name, body) for name, body in locked.items()}
        return locked is not None
