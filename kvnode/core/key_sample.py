"""A bounded sample of the requested keys, from which `kvnode hot` estimates the share of any key or prefix (R296).

The first requests of a minute are all taken, and later ones at random gaps that grow to an average of 16 requests.
Under light load, the statistics offer every request, and taking them all would add several percent to a small call.

When there are `KEYS_MAX` keys, or when the minute ends, the keys are sorted, and thinned to `KEYS_KEPT` by systematic
resampling. The keys with one prefix are neighbours in that order, so thinning moves the count of any prefix by less
than 1 / `KEYS_KEPT` of all requests. A tenant with a million rare keys therefore stands out as a single hot key does.
"""

from __future__ import annotations

from typing import Final

from kvnode.core.client_load import Sample, thin

KEYS_MAX: Final = 4096
KEYS_KEPT: Final = 256
_GAP_MAX: Final = 32.0
_GAP_SHARE: Final = 1 / 64
"""A gap is at most this share of the requests so far, so that one sample does not make its key look hot."""
_MULTIPLIER: Final = 48_271
_MODULUS: Final = 2_147_483_647
"""The constants of the MINSTD generator. Evenly spread gaps would favour one of two tenants that take turns."""

KeyCounts = dict[bytes, float]
"""Requests by name, which is a store, a zero byte and a key."""


class KeySample:
    """The keys of one period. A name of over `name_bytes_max` is cut to one byte more, which marks it as cut."""

    def __init__(self, name_bytes_max: int) -> None:
        self.counts: KeyCounts = {}
        self._name_bytes_max = name_bytes_max
        self.waiting = 0.0
        """The requests since the last sample. The caller adds to it, and calls `take` once it has reached `gap`."""
        self.gap = 0.0
        self._total = 0.0
        self._random = 1

    def take(self, name: bytes) -> None:
        """Let a key stand for the waiting requests, and choose the next gap."""
        self.add(name, self.waiting)
        self._total += self.waiting
        self.waiting = 0.0
        self._random = self._random * _MULTIPLIER % _MODULUS
        self.gap = min(_GAP_MAX, self._total * _GAP_SHARE) * self._random / _MODULUS

    def add(self, name: bytes, requests: float) -> None:
        """Count requests for a key."""
        if len(name) > self._name_bytes_max:
            name = name[: self._name_bytes_max + 1]
        counts = self.counts
        counts[name] = counts.get(name, 0.0) + requests
        if len(counts) >= KEYS_MAX:
            self.counts = thin_keys(counts, KEYS_KEPT)


def thin_keys(counts: KeyCounts, keys_max: int) -> KeyCounts:
    """Return at most `keys_max` of the keys, with the same total and nearly the same total for every prefix."""
    if len(counts) <= keys_max:
        return counts
    samples = [Sample("", name, is_prefix=False, load=counts[name]) for name in sorted(counts)]
    return {sample.name: sample.load for sample in thin(samples, keys_max)}
