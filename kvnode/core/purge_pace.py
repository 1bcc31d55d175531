"""Decide how fast a node purges, and when writers must wait for it (R230).

A key that expires or is deleted needs up to three *steps* of its primary: replacing the value, anchoring the tombstone,
and removing it. The first two are often one (R255). Together they cost several times as much as the write. The pace has
three levels:

1. Normally the purge rests between its batches, so that a mass expiry leaves most of the time to clients.
2. While it is *behind*, each new key adds `STEPS_PER_KEY` to a *deficit*, and each step takes one off. A purge with a
   deficit does not rest, so it follows the writers.
3. At the deficit's limit, writers of such keys wait, as in an LSM tree's write stall.

Suppose that a node can run 6,000 steps a second, and clients offer 5,000 expiring keys. The deficit reaches its limit
within seconds. The node then admits 1,500 keys a second and purges 2,000, until it is no longer behind.
"""

from __future__ import annotations

from typing import Final

STEPS_PER_KEY: Final = 4
"""One more than any key needs, so that the backlog shrinks even if some steps are repeated."""
_EXCESS_KEYS_MAX: Final = 4096
"""How far writes that were admitted earlier, or by other nodes, can take the deficit over its limit."""
_THROTTLED_STEPS_PER_KEY: Final = 2 * STEPS_PER_KEY
"""Over the limit, writers run at half their rate. A stop until the excess is purged would outlast their timeouts."""
_CREDIT_MAX: Final = 4096.0
_BEHIND_S: Final = 2.0
"""How long the purge counts as behind after a late step. A purge that is stuck holds no writer for longer."""
_EXCUSED_S: Final = 2.0
_DECAY_S: Final = 60.0
"""The time in which a purge that is not behind loses its deficit, which may be for keys that were rewritten."""
_TIME_SHARE: Final = 1 / 8
"""The part of the time for which a resting purge has a full batch in flight. Each batch occupies all replicas."""
_REST_S_MAX: Final = 1.5
"""Less than `_BEHIND_S`, so that a late purge stays behind while it rests."""
_SAVED_S_MAX: Final = 0.05
_PRESSURE_S: Final = 20.0
"""The time constant of the moving average behind `slows_writers`. It spans short pauses of the purge."""
_PRESSURE_REPORTED: Final = 0.2


class Credit:
    """The steps that a purge has started over its deficit's limit, and that have not admitted a writer yet."""

    def __init__(self) -> None:
        self.steps = 0.0

    def earn(self, steps: float) -> None:
        """Add steps."""
        self.steps = min(self.steps + steps, _CREDIT_MAX)

    @property
    def is_enough(self) -> bool:
        """Whether a waiting write may start."""
        return self.steps >= _THROTTLED_STEPS_PER_KEY

    def spend(self, keys: int) -> None:
        """Pay for a write of `keys` keys."""
        self.steps -= _THROTTLED_STEPS_PER_KEY * keys


class PurgePace:
    """The deficit and the rests of one node's purge. Call `advance` before the other methods."""

    def __init__(self, keys_max: int, now_s: float) -> None:
        """Create a pace at which writers may get `keys_max` keys ahead of a purge that is behind."""
        self.is_behind = False
        self.batches = 0.0
        """The purge's work in flight, in full batches. The caller sets it."""
        self.steps = 0
        """The steps that have started since the caller last reset this."""
        self.credit = Credit()
        self._deficit = 0.0
        self._deficit_max = STEPS_PER_KEY * keys_max
        self._now_s = self._behind_until_s = self._excused_until_s = now_s
        self._rest_s = -_SAVED_S_MAX
        self._pressure = 0.0
        """The recent share of the time at the second level of the pace. The third level sets it to 1."""

    def advance(self, now_s: float) -> None:
        """Account for the time since the last call."""
        elapsed_s, self._now_s = now_s - self._now_s, now_s
        self.is_behind = now_s < self._behind_until_s
        if not self.is_behind:
            self._deficit = max(0.0, self._deficit - self._deficit_max * elapsed_s / _DECAY_S)
        rest_s = self._rest_s + elapsed_s * (self.batches / _TIME_SHARE - 1.0)
        self._rest_s = min(_REST_S_MAX, max(-_SAVED_S_MAX, rest_s))
        if self.admits(0):
            pressure = 1.0 if self._may_hold and self.has_deficit else 0.0
            self._pressure += (pressure - self._pressure) * min(1.0, elapsed_s / _PRESSURE_S)
        else:
            self._pressure = 1.0

    def on_new_key(self) -> None:
        """Count a key that a write has given to the purge while it is behind."""
        self._deficit = min(self._deficit + STEPS_PER_KEY, float(self._deficit_max + STEPS_PER_KEY * _EXCESS_KEYS_MAX))

    def on_step(self, *, is_late: bool) -> None:
        """Count a step that starts. It counts even if it fails, or a broken replica would stop the writers."""
        self._deficit = max(0.0, self._deficit - 1.0)
        self.steps += 1
        if self._deficit >= self._deficit_max:
            self.credit.earn(1.0)
        else:
            self.credit.steps = 0.0
        if is_late:
            self._behind_until_s = self._now_s + _BEHIND_S

    def excuse(self) -> None:
        """Hold no writer for a while, because the purge is paused, or a replica is missing or faulty."""
        self._excused_until_s = self._now_s + _EXCUSED_S

    @property
    def has_deficit(self) -> bool:
        """Whether the writers are ahead, so that the purge must not yield to them."""
        return self._deficit > 0.0

    @property
    def needs_rest(self) -> bool:
        """Whether the purge has used up its share of the time."""
        return self._rest_s > 0.0 and not self.has_deficit

    @property
    def slows_writers(self) -> bool:
        """Whether writers have recently been held, or have often had to share the node with a purge that cannot rest.

        The second case matters because a writer that awaits each reply slows down before the deficit reaches its limit.
        """
        return self._pressure >= _PRESSURE_REPORTED

    @property
    def _may_hold(self) -> bool:
        return self.is_behind and self._now_s >= self._excused_until_s

    def admits(self, keys: int) -> bool:
        """Return whether another write may start after `keys` keys that are not counted yet."""
        return not self._may_hold or self._deficit + STEPS_PER_KEY * keys < self._deficit_max
