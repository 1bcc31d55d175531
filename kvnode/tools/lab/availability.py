"""Measure the outage when one of three nodes is isolated, and list published figures for other stores."""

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
"""Published outage durations of other databases, from the README of the repository `SOURCE`.

Each row holds a database's name, its outage when a node is isolated, and its outage when that node rejoins. An outage
is that of the whole cluster. The isolated node is the leader, if there is one.
"""


def longest_gap_s(moments: Iterable[float], begin_s: float, end_s: float) -> float:
    """Return the longest interval between `begin_s` and `end_s` that contains none of the timestamps in `moments`."""
    within = sorted(at_s for at_s in moments if begin_s <= at_s < end_s)
    return max(later - earlier for earlier, later in pairwise([begin_s, *within, end_s]))
