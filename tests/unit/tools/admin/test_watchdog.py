"""The process tree of `kvnode lock` and `kvnode chaos`. tests/cluster/test_lock_command.py uses real processes."""

import os
import signal
from itertools import permutations
from unittest.mock import Mock

import pytest

from kvnode.tools.admin import watchdog


@pytest.mark.parametrize("is_linux", [True, False])
def test_a_parent_gets_a_signal_before_its_children_and_orphans(is_linux, monkeypatch):
    """Process ids wrap around, so they may be in any order."""
    parents, signalled = {}, []
    monkeypatch.setattr(watchdog, "IS_LINUX", is_linux)
    monkeypatch.setattr(watchdog, "ctypes", Mock())
    monkeypatch.setattr(watchdog, "parent_ids", lambda: parents)
    monkeypatch.setattr(watchdog.ProcessTree, "reap", Mock())
    monkeypatch.setattr(os, "kill", lambda process, _: signalled.append(process))
    for shell, child, grandchild, orphan in permutations(range(1 << 23, (1 << 23) + 4)):
        parents.clear()
        signalled.clear()
        tree = watchdog.ProcessTree()
        tree.exit_codes[shell] = None
        parents.update(sorted({shell: os.getpid(), child: shell, grandchild: child, orphan: child}.items()))
        assert len(tree.members()) == 4
        parents[orphan] = os.getpid() if is_linux else 1
        assert tree.send(signal.SIGTERM) == 4
        assert signalled == [shell, child, grandchild, orphan]
