"""The lessons.  Each module has a docstring whose first line says what is seen, `async def run(lab)`, and a `SETUP` if
three usual nodes will not do."""

from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType


def find() -> dict[str, ModuleType]:
    """Return every experiment, by the name that people type."""
    return {each.name.replace("_", "-"): import_module(f"{__name__}.{each.name}") for each in iter_modules(__path__)}


def summary(experiment: ModuleType) -> str:
    """Return what is seen in an experiment, in one line."""
    return (experiment.__doc__ or "").partition("\n")[0]
