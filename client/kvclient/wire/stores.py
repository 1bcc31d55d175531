"""The parts of a store's settings that nodes and clients must interpret in the same way."""

from collections.abc import Mapping
from typing import Final

MAJORITY: Final = "majority"
"""The default `w` of a store. A put or delete that waits for at least a majority is then a strong write (R256)."""
W_IS_MAJORITY: Final = "w_is_majority"
"""The flag that stands for `w = "majority"` in messages and on disk, where `w` itself is always a number (R257)."""
MAJORITY_VERSION: Final = 16
"""The feature version that a node needs for `w = "majority"`."""

NOT_INHERITED: Final[Mapping[str, int | float | str]] = {"bytes_max": 0, "when_full": "refuse", "hash_tags": False}
"""The settings that an undeclared store does not take from the store "default", with their values (R130, R162).

Neither the client nor `kvnode.core` can import the declarations in `kvnode.config`, so a test compares this with them.
"""
