"""The pool of keys used by chaos clients, with limits on each key's history length and concurrency.

A key is retired after a number of operations or a few unknown outcomes, because the checker must consider every order
of the unknown operations. Retired keys get no read repair, so they show whether replicas converge on their own.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from typing import Final, Literal, get_args

from scripts.harness.chaos.crdt_check import CrdtHistory
from scripts.harness.checkers.tokens import TOKENS_MAX

Kind = Literal["register", "counter", "mixed", "eventual", "counters", "sets"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
CRDT_KINDS: Final = ("counters", "sets")
"""The key kinds that are CRDTs. Each uses the store of the same name."""
KEYS_PER_KIND: Final = 8
IN_FLIGHT_MAX: Final = 6
"""Maximum concurrent operations per key. All may end with unknown outcomes, and the checker tries every
order of them.
"""
OPERATIONS_MAX: Final = 150
UNKNOWN_MAX: Final = 6


@dataclass
class Key:
    """A key in the pool, with its usage counters."""

    name: str
    kind: Kind
    operations: int = 0
    unknown: int = 0
    in_flight: int = 0

    @property
    def is_exhausted(self) -> bool:
        """Whether the key has reached a usage limit and should be retired."""
        operations_max = TOKENS_MAX if self.kind in CRDT_KINDS else OPERATIONS_MAX
        return self.operations >= operations_max or self.unknown >= UNKNOWN_MAX


def store_for_key(name: str) -> str:
    """Return the name of the store that holds the key `name`."""
    kind = name.partition("-")[0]
    return kind if kind in CRDT_KINDS else "default"


class Keys:
    """The pool of active keys, and the names of all keys ever used."""

    def __init__(self) -> None:
        self.names: dict[str, Kind] = {}
        self.crdt_history: dict[str, CrdtHistory] = {}
        """The operations on each CRDT key. They are not part of the recorded history."""
        self._in_use: dict[Kind, list[Key]] = {kind: [] for kind in KINDS}
        self._retired: list[Key] = []
        self._used: set[str] = set()
        self._in_flight = 0
        self.idle = asyncio.Event()
        """Set while no operation is in flight."""
        self.idle.set()
        for kind in KINDS:
            for _ in range(KEYS_PER_KIND):
                self._add(kind)

    def draw(self, kind: Kind, rng: random.Random) -> Key | None:
        """Reserve a random key of the given kind for one operation. The caller must `release` it.

        Returns None if the chosen key already has `IN_FLIGHT_MAX` operations in flight.
        """
        keys = self._in_use[kind]
        key = rng.choice(keys)
        if key.is_exhausted:
            keys.remove(key)
            self._retired.append(key)
            key = self._add(kind)
        if key.in_flight >= IN_FLIGHT_MAX:
            return None
        key.operations += 1
        key.in_flight += 1
        self._in_flight += 1
        self.idle.clear()
        return key

    def release(self, key: Key) -> None:
        """Record that an operation on `key` has finished."""
        self._used.add(key.name)
        key.in_flight -= 1
        self._in_flight -= 1
        if not self._in_flight:
            self.idle.set()

    @property
    def recorded(self) -> list[str]:
        """The keys whose operations are in the recorded history, which excludes CRDT keys."""
        return [name for name in self.names if name not in self.crdt_history]

    def take_retired(self) -> list[str]:
        """Return the retired keys with no operation in flight. Each key is returned only once."""
        quiet = [key for key in self._retired if not key.in_flight]
        self._retired = [key for key in self._retired if key.in_flight]
        return [key.name for key in quiet]

    def take_used(self) -> list[str]:
        """Return the keys on which an operation has finished since the previous call."""
        used, self._used = self._used, set()
        return sorted(used)

    def _add(self, kind: Kind) -> Key:
        key = Key(f"{kind}-{len(self.names)}", kind)
        self.names[key.name] = kind
        if kind in CRDT_KINDS:
            self.crdt_history[key.name] = CrdtHistory()
        self._in_use[kind].append(key)
        return key
