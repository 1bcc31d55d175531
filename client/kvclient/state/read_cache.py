"""What this client read or wrote a moment ago, for calls that take a `max_age` (R78).

Decides: which answer serves which call, and what is forgotten.  An answer that is still on its way counts like one that
is there, so calls for one key share the request.  Leaves to others: the request itself (`store`).

- The age of an answer is that of its request, for the value may have been replaced while the answer was on its way.
- A write of this client that ends takes the place of what is known of its key, also of a read on its way, which may
  have overtaken it.  Nothing else is ever invalidated, so no lost message can leave an old value here.

Bounds: `bytes_max`, least recently used first; requests on their way are bounded by the links.
"""

from __future__ import annotations

import asyncio
import copy
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final

from kvclient.errors import DeadlineExceeded, KvError
from kvclient.options import ReadPlan
from kvclient.wire.messages import ItemReply
from kvclient.wire.values import Version, body_version

BYTES_MAX: Final = 16 * 1024 * 1024
_OVERHEAD_BYTES: Final = 600
"""Python objects of one remembered answer."""


class _Known:
    """One answer, or its future."""

    __slots__ = ("answer", "began_s", "plan", "size_bytes")

    def __init__(self, began_s: float, plan: ReadPlan, answer: asyncio.Future[ItemReply | KvError | None]) -> None:
        self.began_s = began_s
        self.plan = plan
        """How it was read: it serves who asks for as much or less."""
        self.answer = answer
        """None: its caller gave up, and nobody else should for that."""
        self.size_bytes = 0

    def is_before(self, version: Version) -> bool:
        """Return whether the answer is there, and shows less than `version`."""
        found = self.answer.result() if self.answer.done() else None
        return isinstance(found, ItemReply) and body_version(found.body) < version


class ReadCache:
    """The answers that one client knows, by name of the key."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.bytes_max = BYTES_MAX
        self._loop = loop
        self._known: OrderedDict[bytes, _Known] = OrderedDict()
        self._bytes = 0

    def __contains__(self, name: bytes) -> bool:
        return name in self._known

    async def read(
        self,
        name: bytes,
        plan: ReadPlan,
        seen: Version,
        max_age_s: float,
        deadline_s: float,
        ask: Callable[[], Awaitable[ItemReply]],
    ) -> ItemReply:
        """Return an answer whose request began at most `max_age_s` ago and which shows `seen` or later, else `ask`."""
        while (known := self._find(name, plan, seen, max_age_s)) is not None:
            if not known.answer.done():
                await asyncio.wait((known.answer,), timeout=max(0.0, deadline_s - self._loop.time()))
                if not known.answer.done():
                    raise DeadlineExceeded("the request that this call shares with others was not answered in its time")
            answer = known.answer.result()
            if isinstance(answer, KvError):
                raise copy.copy(answer) from answer.__cause__
            if answer is not None and not known.is_before(seen):
                return answer
        return await self._ask(name, _Known(self._loop.time(), plan, self._loop.create_future()), deadline_s, ask)

    def _find(self, name: bytes, plan: ReadPlan, seen: Version, max_age_s: float) -> _Known | None:
        known = self._known.get(name)
        if known is None or not known.plan.serves(plan):
            return None
        if known.began_s < self._loop.time() - max_age_s or known.is_before(seen):
            return None
        self._known.move_to_end(name)
        return known

    async def _ask(
        self, name: bytes, known: _Known, deadline_s: float, ask: Callable[[], Awaitable[ItemReply]]
    ) -> ItemReply:
        self._forget(name)
        self._known[name] = known
        outcome: ItemReply | KvError | None = None
        try:
            outcome = answer = await ask()
            return answer
        except KvError as error:
            if self._loop.time() < deadline_s:  # else it failed for want of this caller's time
                outcome = error
            raise
        finally:
            known.answer.set_result(outcome)
            if self._known.get(name) is known:
                self._keep(name, known)

    def on_written(self, name: bytes, began_s: float, plan: ReadPlan, body: bytes) -> None:
        """Take notice that a write has ended which began at `began_s`.  `body`: what it made; empty: nobody knows."""
        before = self._forget(name)
        if before is None or not body:
            return
        made = _Known(began_s, plan, self._loop.create_future())
        made.answer.set_result(ItemReply(0, body, {}))
        is_later = before.answer.done() and not before.is_before(body_version(body))  # another write was faster
        self._known[name] = known = before if is_later else made
        self._keep(name, known)

    def _keep(self, name: bytes, known: _Known) -> None:
        """Keep an answer that is there, if it is one, and forget others for it."""
        found = known.answer.result()
        if not isinstance(found, ItemReply):
            self._forget(name)
            return
        known.size_bytes = len(name) + len(found.body) + _OVERHEAD_BYTES
        self._bytes += known.size_bytes
        while self._bytes > self.bytes_max:
            self._forget(next(iter(self._known)))

    def _forget(self, name: bytes) -> _Known | None:
        known = self._known.pop(name, None)
        if known is not None:
            self._bytes -= known.size_bytes
            known.size_bytes = 0
        return known
