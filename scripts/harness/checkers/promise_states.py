"""Reconstruct the sequence of a key's states from the versions in its calls, for `promises`.

A state that no reply showed is missing from the sequence. Only an expiry, an eviction, a `touch` or a write with an
unknown outcome can have created such a state. The version that a `touch` reports is not used, because a retry reports a
later one (R109).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from kvclient.wire.values import BALLOT_BYTES, NO_VERSION, VERSION_BYTES, Version
from kvnode.core.model.version import version_successor
from scripts.harness.checkers.promise_history import DELETES, Call, Conditions

_FIRST_SUCCESSOR: Final = version_successor(Version(bytes(VERSION_BYTES)))[BALLOT_BYTES:]
"""The least part of a successor version that follows its base ballot."""
PURGED: Final = Version(b"\xff" * VERSION_BYTES)
"""Stands for the version of a tombstone that was purged before the final read."""
EXPIRY_SLACK_S: Final = 1.0
"""How early a value may expire while clocks are correct. A ballot's time may be ahead by `max_offset` (R5, R63), and a
client only estimates the time from which the TTL of a strong write counts.
"""
_CLOCK_ERROR_S_MAX: Final = 86_400.0


@dataclass(slots=True)
class State:
    """One version of a key."""

    version: Version
    first: Call
    """The call whose reply first showed this version."""
    writer: Call | None = None
    """The write that stored the value or the tombstone. None after an expiry, and after a delete or an increment whose
    outcome is unknown.
    """
    value: int | None = None
    """None for a tombstone."""
    absent_to: Call | None = None
    """The first call that found the key absent at this version."""


class KeyStates:
    """The calls on one key, and the states that they reveal."""

    def __init__(self, calls: Sequence[Call], conditions: Conditions) -> None:
        self.calls = sorted(calls, key=lambda call: call.ended_s)
        self.writes = [call for call in self.calls if call.is_acknowledged_write and call.f != "touch"]
        """The acknowledged writes except touches, in the order in which they ended."""
        self.final: Version | None = None
        """The version that survived, or None if there is no final read."""
        self.by_version: dict[Version, State] = {}
        self._conditions = conditions
        self._unknown = [call for call in self.calls if call.outcome == "unknown"]
        self._expiring = [call for call in self.calls if call.ttl_s and call.outcome in ("applied", "unknown")]
        self._by_client: dict[str, list[Call]] = defaultdict(list)
        for call in self.calls:
            self._add(call)
        self.states = sorted(self.by_version.values(), key=lambda state: state.version)
        writers = {call.value: call for call in (*self._unknown, *self.writes)}
        for state in self.states:
            if state.value is not None:
                state.writer = writers.get(state.value)

    def _add(self, call: Call) -> None:
        if call.received:
            self._by_client[call.client].append(call)
        if call.version and call.f != "touch":
            state = self.by_version.setdefault(call.version, State(call.version, call))
            state.writer, state.value = state.writer or call, state.value or call.value
        if call.found is None or (version := call.found.version) is None:
            return
        if call.is_final:
            self.final = version = version or (PURGED if self._conditions.is_purged else NO_VERSION)
        if version:
            state = self.by_version.setdefault(version, State(version, call))
            if call.found.value is not None:
                state.value = call.found.value
            elif state.absent_to is None:
                state.absent_to = call

    def received_before(self, call: Call) -> Call | None:
        """Return the first call that gave the client of `call` its greatest version before `call` began."""
        earlier = (each for each in self._by_client[call.client] if each.ended_s < call.began_s)
        return max(earlier, key=lambda each: each.received, default=None)

    def has_expired(self, state: State, at_s: float) -> bool:
        """Return whether the value of `state` may have expired by `at_s`, by its own TTL or that of a touch."""
        origin = min(each.version for each in self.states if each.value == state.value)
        # Without the write's own reply, the first version that shows the value may already be that of a touch.
        is_own = state.writer is not None and state.writer.version == origin
        touches = (
            call
            for call in self._expiring
            if call.f == "touch"
            and (not call.version or call.version > origin or (call.version == origin and not is_own))
        )
        return self._leaves_expired(state.writer, at_s) or any(self._is_over(call, at_s) for call in touches)

    def may_be_removed_unseen(self, at_s: float) -> bool:
        """Return whether a write with an unknown outcome may have deleted the key, or made it expire, by `at_s`."""
        earlier = (call for call in self._unknown if call.began_s < at_s)
        return any(call.f in DELETES or self._leaves_expired(call, at_s) for call in earlier)

    def is_eviction(self, value: State, tombstone: State, at_s: float) -> bool:
        """Return whether `tombstone` may be the eviction of `value`, or of a write with an unknown outcome, by `at_s`.

        The store must have been near its budget, and the tombstone must follow the value's version directly or after
        touches (R131). A purged tombstone has no version to compare.
        """
        earlier = [call for call in self.calls if call.began_s < at_s and call.outcome in ("applied", "unknown")]
        unseen = [call for call in earlier if call.outcome == "unknown" and call.f not in (*DELETES, "touch")]
        # the version of such a write is unknown, but its successor is never one that a round issues
        may_be_successor = not tombstone.version or tombstone.version[BALLOT_BYTES:] >= _FIRST_SUCCESSOR
        if may_be_successor and any(self._conditions.may_evict(call.began_s, at_s) for call in unseen):
            return True
        version = value.version
        for _ in range(1 + sum(call.f == "touch" for call in earlier)):
            if (version := version_successor(version)) == tombstone.version or tombstone.version == PURGED:
                return self._conditions.may_evict((value.writer or value.first).began_s, at_s)
        return False

    def _leaves_expired(self, writer: Call | None, at_s: float) -> bool:
        if writer is not None and writer.f not in ("keep", "incr"):
            return self._is_over(writer, at_s)
        until_s = inf if writer is None or writer.outcome == "unknown" else writer.ended_s
        return any(call.began_s < until_s and self._is_over(call, at_s) for call in self._expiring)

    def _is_over(self, call: Call, at_s: float) -> bool:
        slack_s = EXPIRY_SLACK_S if at_s < self._conditions.clocks_wrong_s else _CLOCK_ERROR_S_MAX
        return call.ttl_s > 0 and call.began_s + max(0.0, call.ttl_s - slack_s) < at_s
