"""Mutants: deliberate protocol bugs that the simulator must detect."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from inspect import isfunction, signature
from pkgutil import iter_modules

from scripts.harness.simulator.patching import Patcher


def find_mutant(name: str) -> Callable[[Patcher], None]:
    """Return the patch with this name, whether or not the registry lists it; "A+B" applies two. Raises ValueError."""
    from scripts.harness.simulator.mutants.registry import BY_NAME, combine

    if "+" in name:
        return combine(*map(find_mutant, name.split("+")))
    if name in BY_NAME:
        return BY_NAME[name].apply
    for module in iter_modules(__path__):
        found = getattr(import_module(f"{__name__}.{module.name}"), name, None)
        if isfunction(found) and list(signature(found).parameters) == ["patch"]:
            return found
    raise ValueError(f"there is no mutant {name!r}: name a function in scripts/harness/simulator/mutants")
