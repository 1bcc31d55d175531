"""The keys whose values were large when this client last read them."""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 1024


class LargeValues:
    """The last known sizes of large values, so that their next reads can use a separate connection. Thread-safe."""

    def __init__(self, bytes_min: int) -> None:
        self._bytes_min = bytes_min
        self._sizes: dict[bytes, int] = {}

    def size(self, name: bytes) -> int:
        """Return the last known size of a key's value if that was large, and otherwise 0."""
        return self._sizes.get(name, 0) if self._sizes else 0

    def note(self, name: bytes, size: int) -> None:
        """Record the size of a key's value. If `KEYS_MAX` keys are recorded already, they are all forgotten first."""
        if size > self._bytes_min:
            if len(self._sizes) >= KEYS_MAX:
                self._sizes.clear()
            self._sizes[name] = size
        elif self._sizes:
            self._sizes.pop(name, None)
