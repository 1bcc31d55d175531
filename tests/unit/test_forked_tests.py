"""A test that forks does not depend on what earlier tests have left in its process."""

import gc
import os
import weakref

import pytest


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.mark.starts_process
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_does_not_finalize_its_parents_garbage():
    gc.disable()
    try:
        garbage = weakref.ref(Cycle())
        if not (child := os.fork()):
            gc.collect()
            os._exit(garbage() is None)
    finally:
        gc.enable()
    assert os.waitpid(child, 0)[1] == 0
