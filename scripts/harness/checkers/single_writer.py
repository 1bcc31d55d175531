"""Check keys that have one writer, which makes one call at a time, as that writer would: its last write wins (R111).

The checker compares values and never versions, so a purge, after which versions start anew, makes no difference to it.
Of the reasons in R114, only an expiry, an eviction, an unknown outcome and a lost disk apply to such a key.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Final, Literal, NamedTuple

from kvclient.wire.values import NO_VERSION, Version
from scripts.harness.checkers.promise_history import Level, Outcome

LOST: Final = "only writer's last write is lost"
LEFT: Final = "delete_prefix leaves a key"
ABSENT: Final = "existing key is read as absent"
STALE: Final = "read misses the only writer's last write"
LATE_WATCH: Final = "watch is late"
INVALID: Final = "valid call is rejected as invalid"
FAILED: Final = "call fails on a healthy cluster"

Function = Literal["put", "create", "transact", "delete", "delete_prefix", "get", "watch"]
"""The kinds of call. A "watch" is the latest state that a running watch has delivered."""


@dataclass(slots=True)
class KeyCall:
    """The part of a call that concerns one key. Every value is written only once."""

    store: str
    key: str
    f: Function
    level: Level
    began_s: float
    ended_s: float = inf
    outcome: Outcome = "unknown"
    value: int | None = None
    """The value to write."""
    found: int | None = None
    """The value that a read or a refused create found."""
    version: Version = NO_VERSION
    """The version of an acknowledged value."""
    has_ttl: bool = False
    error: str = ""
    is_invalid: bool = False
    """Whether the error was `InvalidRequest`."""
    is_final: bool = False
    """True for a read after all faults have ended and the replicas have converged."""

    def __str__(self) -> str:
        text = f"{'final ' * self.is_final}{self.level} {self.f}{'' if self.value is None else f'({self.value})'}"
        text += f"{' with a TTL' * self.has_ttl} -> {self.outcome}"
        if self.outcome == "refused" or (self.outcome == "applied" and self.f in ("get", "watch")):
            text += f", found {'no key' if self.found is None else self.found}"
        return text + (f" ({self.error})" if self.error else "")


class RunConditions(NamedTuple):
    """What a harness knows about a run, apart from its calls."""

    is_healthy: Callable[[float, float], bool] = lambda began_s, ended_s: True
    """Returns whether no fault affects a period."""
    is_reachable: Callable[[float, float], bool] = lambda began_s, ended_s: True
    """Returns whether the clients reach all nodes throughout a period."""
    may_be_evicted: Callable[[KeyCall], bool] = lambda write: False
    may_be_lost: Callable[[KeyCall], bool] = lambda write: False
    """Returns whether all copies of a write may have been lost with a disk."""


class Finding(NamedTuple):
    """A call with a wrong result, and the calls on its key up to it."""

    check: str
    call: KeyCall
    evidence: list[KeyCall]

    def __str__(self) -> str:
        writes = [each for each in self.evidence[:-1] if each.f not in ("get", "watch") and each.outcome == "applied"]
        return f"'{self.call.store}/{self.call.key}': [{self.call}]" + (f" after [{writes[-1]}]" if writes else "")


def check_single_writer(calls: Iterable[KeyCall], conditions: RunConditions) -> Iterator[Finding]:
    """Yield the first finding of each key. `calls` are in the order in which they began."""
    by_key: dict[tuple[str, str], list[KeyCall]] = defaultdict(list)
    for call in calls:
        by_key[call.store, call.key].append(call)
    for of_key in by_key.values():
        key = _Key(conditions)
        for at, call in enumerate(of_key):
            if check := key.check(call):
                yield Finding(check, call, of_key[: at + 1])
                break
            key.apply(call)


class _Key:
    """The states that one key may have."""

    def __init__(self, conditions: RunConditions) -> None:
        self._conditions = conditions
        self._current: list[KeyCall] = []
        """The last write that certainly took effect, and the later ones that may have."""
        self._unknown: list[KeyCall] = []
        """The writes whose outcome is unknown. They overlap all later ones (R114)."""
        self._is_written = False

    def check(self, call: KeyCall) -> str:
        """Return the check that `call` fails, or ""."""
        if call.is_invalid:
            return INVALID
        if call.error:
            return FAILED if call.is_final or self._conditions.is_healthy(call.began_s, call.ended_s) else ""
        if call.f not in ("get", "watch", "create") or not self._must_be_current(call) or self._may_be(call.found):
            return ""
        if call.f == "watch":
            return LATE_WATCH
        if self._current and self._current[-1].f == "delete_prefix":
            return LEFT
        return LOST if call.is_final else ABSENT if call.found is None else STALE

    def apply(self, call: KeyCall) -> None:
        """Note the effect of `call`."""
        if call.f in ("get", "watch") or call.outcome in ("refused", "not applied"):
            return
        if call.outcome == "unknown":
            self._unknown.append(call)
        elif self._conditions.may_be_lost(call) or (call.f == "delete_prefix" and not self._must_list(call)):
            self._current.append(call)
        else:
            self._current, self._is_written = [call], True

    def _since_s(self, call: KeyCall) -> float:
        return self._current[0].began_s if self._current else call.began_s

    def _must_be_current(self, read: KeyCall) -> bool:
        is_linearizable = read.level == "strong" and all(write.level == "strong" for write in self._current)
        return read.is_final or is_linearizable or self._conditions.is_healthy(self._since_s(read), read.ended_s)

    def _must_list(self, delete: KeyCall) -> bool:
        """Return whether a `delete_prefix` must have found the key."""
        is_sure = self._conditions.is_reachable if delete.level == "strong" else self._conditions.is_healthy
        return is_sure(self._since_s(delete), delete.ended_s)

    def _may_be(self, value: int | None) -> bool:
        writes = (*self._current, *self._unknown)
        if any(write.value == value for write in writes):
            return True
        may_be_removed = any(write.has_ttl or self._conditions.may_be_evicted(write) for write in writes)
        return value is None and (may_be_removed or not self._is_written)
