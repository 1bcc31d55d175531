"""The keys that chaos clients use, and when another takes the place of one.

Decides: how long a key lives, and how much is asked of it at once.  Leaves to others: what is asked (`workload`).

A key lives for some operations and few unknown outcomes: a checker has to consider every order of what is unknown.
What nobody uses any more is quiet: no read repairs it, so it shows whether replicas heal by themselves.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from typing import Final, Literal, get_args

from scripts.harness.chaos.crdt_check import Added
from scripts.harness.checkers.tokens import TOKENS_MAX

Kind = Literal["register", "counter", "mixed", "eventual", "counters", "sets"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
MERGING: Final = ("counters", "sets")
"""The kinds whose values merge; each has the store of its name."""
KEYS_PER_KIND: Final = 8
IN_FLIGHT_MAX: Final = 6
"""Operations on one key: all their outcomes may stay unknown, and a checker considers every order of these."""
OPERATIONS_MAX: Final = 150
UNKNOWN_MAX: Final = 6


@dataclass
class Key:
    """A key while it is used."""

    name: str
    kind: Kind
    operations: int = 0
    unknown: int = 0
    in_flight: int = 0

    @property
    def is_worn(self) -> bool:
        """True if another should take its place."""
        operations_max = TOKENS_MAX if self.kind in MERGING else OPERATIONS_MAX
        return self.operations >= operations_max or self.unknown >= UNKNOWN_MAX


def store_of(name: str) -> str:
    """Return the store of a key."""
    kind = name.partition("-")[0]
    return kind if kind in MERGING else "default"


class Keys:
    """The keys that are in use, and the names of all that ever were."""

    def __init__(self) -> None:
        self.names: dict[str, Kind] = {}
        self.added: dict[str, Added] = {}
        """What was done to those whose values merge: no history has it."""
        self._in_use: dict[Kind, list[Key]] = {kind: [] for kind in KINDS}
        self._worn: list[Key] = []
        self._used: set[str] = set()
        self._in_flight = 0
        self.idle = asyncio.Event()
        """Set while no operation is under way."""
        self.idle.set()
        for kind in KINDS:
            for _ in range(KEYS_PER_KIND):
                self._add(kind)

    def draw(self, kind: Kind, rng: random.Random) -> Key | None:
        """Return a key of a kind for the next operation, which must be released; None if all are busy."""
        keys = self._in_use[kind]
        key = rng.choice(keys)
        if key.is_worn:
            keys.remove(key)
            self._worn.append(key)
            key = self._add(kind)
        if key.in_flight >= IN_FLIGHT_MAX:
            return None
        key.operations += 1
        key.in_flight += 1
        self._in_flight += 1
        self.idle.clear()
        return key

    def release(self, key: Key) -> None:
        """An operation on a key has ended."""
        self._used.add(key.name)
        key.in_flight -= 1
        self._in_flight -= 1
        if not self._in_flight:
            self.idle.set()

    @property
    def recorded(self) -> list[str]:
        """The keys that have a history."""
        return [name for name in self.names if name not in self.added]

    def take_quiet(self) -> list[str]:
        """Return the keys that nobody uses any more and that were not returned before."""
        quiet = [key for key in self._worn if not key.in_flight]
        self._worn = [key for key in self._worn if key.in_flight]
        return [key.name for key in quiet]

    def take_used(self) -> list[str]:
        """Return the keys on which an operation has ended since this was last asked."""
        used, self._used = self._used, set()
        return sorted(used)

    def _add(self, kind: Kind) -> Key:
        key = Key(f"{kind}-{len(self.names)}", kind)
        self.names[key.name] = kind
        if kind in MERGING:
            self.added[key.name] = Added()
        self._in_use[kind].append(key)
        return key
