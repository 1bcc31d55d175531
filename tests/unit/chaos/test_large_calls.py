"""Tests of the nemesis that makes large calls."""

import inspect
import random
from unittest.mock import Mock

from kvclient import Store
from scripts.harness.chaos.nemeses.registry import large_calls


def test_every_public_call_of_a_store_is_made():
    public = {name for name, _ in inspect.getmembers(Store, inspect.isfunction) if not name.startswith("_")}
    assert set(large_calls.KeyGroup(Mock(), random.Random(0), 2, 10).calls()) == public, (
        "edit `KeyGroup.calls` in scripts/harness/chaos/nemeses/large_calls.py"
    )
