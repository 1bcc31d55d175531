"""The lab's experiments, one per module.

Each module has a docstring whose first line is the experiment's summary, and defines `async def run(lab)`. It also
defines `SETUP` if it needs something other than three nodes with default settings.
"""

from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType

FIRST = ("stale_read", "lost_update", "read_after_write", "split_brain", "primary_backup", "quorums")
"""Experiments that are listed first. They build on each other and introduce the terms that the others use."""
PATTERNS = (
    ("multi-master", "either of two concurrent writes may win", "split-brain"),
    ("CRDTs", "every write must count, even in a partition", "split-brain"),
    ("vector clocks", "your program can merge two versions", "split-brain"),
    ("primary-backup", "reads must be cheap and writes can wait", "primary-backup"),
    ("quorums", "a read must see every finished write", "quorums"),
    ("sessions", "users must see their own changes", "read-after-write"),
    ("state machine", "a decision depends on the value", "state-machine"),
    ("transaction", "keys must change together", "transfer"),
    ("compensation", "the steps are in different systems", "transfer"),
    ("read replicas", "reads exceed one node's capacity", "hot-shard"),
    ("cache", "a popular value may be slightly stale", "hot-shard"),
    ("sharding", "keys exceed one node's capacity", "hot-shard"),
    ("Merkle trees", "large replicas differ in a few keys", "merkle"),
)
"""Rows of (pattern, when to use it, experiment that demonstrates it)."""


def find() -> dict[str, ModuleType]:
    """Return all experiment modules in the recommended order, keyed by their command-line names."""
    names = (*FIRST, *(each.name for each in iter_modules(__path__) if each.name not in FIRST))
    return {name.replace("_", "-"): import_module(f"{__name__}.{name}") for name in names}


def summary(experiment: ModuleType) -> str:
    """Return the one-line summary of an experiment."""
    return (experiment.__doc__ or "").partition("\n")[0]
