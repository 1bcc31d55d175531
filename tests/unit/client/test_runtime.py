"""The client gets all randomness and clock readings from `runtime`, so that a simulation can replace them."""

from __future__ import annotations

import ast
import random
from pathlib import Path

import pytest

import kvclient
from kvclient import runtime

_SOURCES = sorted(path for path in Path(kvclient.__file__).parent.rglob("*.py") if path.stem != "runtime")


@pytest.mark.sampled(10)
@pytest.mark.parametrize("source", _SOURCES, ids=lambda path: path.stem)
def test_only_the_runtime_module_uses_randomness_or_a_system_clock(source: Path) -> None:
    """Time comes from the event loop or `runtime`, and randomness from `runtime`, so a seed determines a whole run."""
    tree = ast.parse(source.read_text())
    imported = {alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names}
    imported |= {node.module or "" for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    attributes = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    assert not imported & {"random", "secrets", "time", "uuid"}
    assert not attributes & {"urandom", "now", "utcnow", "today"}


def test_jitter_leaves_the_programs_random_sequence_alone() -> None:
    """A sync client draws jitter on its own thread at any time, which must not change a seeded run."""
    before = random.getstate()
    assert 0 <= runtime.fraction() < 1
    assert random.getstate() == before


def test_workers_with_the_same_random_seed_get_different_jitter() -> None:
    seeded = random.getstate()
    first = runtime.fraction()
    random.setstate(seeded)
    assert runtime.fraction() != first
