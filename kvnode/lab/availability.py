"""How long a cluster is silent when one of its three nodes is cut off: the measure, and the figures of others."""

from collections.abc import Iterable
from itertools import pairwise
from typing import Final

SOURCE: Final = "github.com/rystsov/perseus"
PUBLISHED: Final = (
    ("Gryadka 1.61.8", "0 s", "0 s"),
    ("etcd 3.2.13", "1 s", "1 s"),
    ("Riak 2.2.3, strong", "8 s", "1 s"),
    ("Consul 1.0.2", "14 s", "8 s"),
)
"""Full outage on isolation and on rejoin, as the README of SOURCE has them; of a leader, where there is one."""


def longest_gap_s(moments: Iterable[float], begin_s: float, end_s: float) -> float:
    """Return the longest stretch of a span that has none of these moments in it."""
    within = sorted(at_s for at_s in moments if begin_s <= at_s < end_s)
    return max(later - earlier for earlier, later in pairwise([begin_s, *within, end_s]))
