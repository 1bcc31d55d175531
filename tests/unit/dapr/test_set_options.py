"""Options that have no meaning for a set are rejected (R84)."""

from __future__ import annotations

import pytest

from kvnode.dapr import options
from kvnode.dapr.errors import Kind, StateError


def test_a_minimum_on_the_add_of_a_list_is_rejected() -> None:
    with pytest.raises(StateError, match=r"metadata\.least bounds a sum") as refused:
        options.with_operation(options.Save("k", b'["a"]'), {"operation": "add", "least": "0"})
    assert refused.value.kind is Kind.MALFORMED
