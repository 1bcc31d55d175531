"""The garbage collector does not visit the growing history of a chaos run again and again."""

import gc

import pytest

from scripts.harness.chaos import gc_pauses


@pytest.fixture(autouse=True)
def freeze_again():
    """Restore the freeze of `conftest.py`, which the end of a run undoes."""
    yield
    gc.freeze()


def is_visited(history):
    return any(each is history for each in gc.get_objects())


def test_a_survivor_of_a_full_collection_is_left_out_until_the_run_ends():
    with gc_pauses.kept_short():
        history = [[]]
        gc.collect(0)
        assert is_visited(history)
        gc.collect()
        assert not is_visited(history)
    gc.collect()
    assert is_visited(history)
