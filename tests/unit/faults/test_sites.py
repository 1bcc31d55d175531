"""What counts as one call site."""

import pytest

from kvnode.faults.sites import family
from kvnode.testing.history.recording import callers


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("stock", "stock"),
        ("order-7", "order*"),
        ("shop||order7", "order*"),
        ("userCart:ada@example.com", "userCart*"),
        ("ada.king@example.com", "*"),
        ("1815", "*"),
        ("fade1234-9c1e-4f6a-8d2b-0a1b2c3d4e5f", "*"),
        ("xK3vQz_9aLp", "*"),
    ],
)
def test_a_family_is_the_first_word_unless_the_key_is_a_name_or_a_token(key, expected):
    assert family(key) == expected


def test_a_lambda_has_the_caller_of_the_function_that_contains_it():
    def retry(call):
        return call()

    def helper():
        return retry(lambda: [callers.full_origin()])

    [first] = helper()
    [second] = helper()
    assert first.site == second.site
    assert first.called_from != second.called_from
