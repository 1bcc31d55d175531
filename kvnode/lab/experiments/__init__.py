"""The lessons.  Each module has a docstring whose first line says what is seen, `async def run(lab)`, and a `SETUP` if
three usual nodes will not do."""

from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType

FIRST = ("stale_read", "lost_update", "read_after_write", "split_brain", "primary_backup", "quorums")
"""These build on each other, and explain the words that the others use."""


def find() -> dict[str, ModuleType]:
    """Return every experiment, by the name that people type, in the order in which to take them."""
    names = (*FIRST, *(each.name for each in iter_modules(__path__) if each.name not in FIRST))
    return {name.replace("_", "-"): import_module(f"{__name__}.{name}") for name in names}


def summary(experiment: ModuleType) -> str:
    """Return what is seen in an experiment, in one line."""
    return (experiment.__doc__ or "").partition("\n")[0]
