"""A bounded sample of the requested keys, from which `kvnode hot` estimates the share of any key or prefix (R296).

Keys are counted exactly until there are `KEYS_MAX`, or until their minute ends. They are then sorted, and thinned to
`KEYS_KEPT` by systematic resampling. The keys with one prefix are neighbours in that order, so thinning moves the count
of any prefix by less than 1 / `KEYS_KEPT` of all requests. A tenant with a million rare keys therefore stands out as a
single hot key does.
"""

from __future__ import annotations

from typing import Final

from kvnode.core.client_load import Sample, thin

KEYS_MAX: Final = 4096
KEYS_KEPT: Final = 256

KeyCounts = dict[bytes, float]
"""Requests by name, which is a store, a zero byte and a key."""


class KeySample:
    """The keys of one period. A name of over `name_bytes_max` is cut to one byte more, which marks it as cut."""

    def __init__(self, name_bytes_max: int) -> None:
        self.counts: KeyCounts = {}
        self._name_bytes_max = name_bytes_max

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
