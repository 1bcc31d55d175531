"""One call's place in a `CommitQueue`, through which the call and the queue's task wake each other (R289).

A call usually goes from AWAY to WAITING, HAS_TURN and MEMBER, and returns to AWAY with the `Verdict` of its commit.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from kvclient.errors import KvError


class State(Enum):
    """Where a call is in its queue."""

    AWAY = auto()
    """It runs or validates its function without the turn."""
    WAITING = auto()
    HAS_TURN = auto()
    MEMBER = auto()
    REFUSED = auto()
    """It has too little time left, or its client is closed."""


@dataclass(frozen=True)
class Verdict:
    """What became of a member. Unless it is committed or has an error, its function must run again."""

    is_committed: bool = False
    error: BaseException | None = None
    cause: KvError | None = None
    """Why the commit failed."""
    other_key: bytes = b""
    """A key for which the call must now queue instead."""


class Progress(NamedTuple):
    """How many commits and calls a queue had completed at the loop time `at_s`."""

    at_s: float = 0.0
    commits: int = 0
    calls: int = 0


@dataclass(eq=False)
class Seat:
    """One call's place in a queue."""

    began_s: float
    timeout_s: float
    is_alone: bool
    """Whether the call commits by itself, during its turn."""
    goes_first: bool = False
    """Whether the call needs a batch without members, because it cannot use their buffered writes."""
    state: State = State.AWAY
    ticket: int = 0
    """A number that is greater for the calls that joined later."""
    writes: bool = False
    progress_at_join: Progress = field(default_factory=Progress)
    verdict: Verdict = field(default_factory=Verdict)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    timer: asyncio.TimerHandle | None = None

    @property
    def deadline_s(self) -> float:
        """The loop time at which the call's timeout ends."""
        return self.began_s + self.timeout_s

    @property
    def needs_head(self) -> bool:
        """Whether the call can have the turn only in a batch without members."""
        return self.is_alone or self.goes_first

    def become(self, state: State) -> None:
        """Change the state, and wake the call."""
        self.state = state
        self.changed.set()

    async def wait_while(self, state: State) -> None:
        """Wait until the state is no longer `state`."""
        while self.state is state:
            self.changed.clear()
            await self.changed.wait()
