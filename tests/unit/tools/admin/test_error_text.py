"""On the command line, errors refer to options instead of Python arguments."""

from __future__ import annotations

import pytest

from kvclient.consistency import plan_read, plan_write, select_check
from kvclient.errors import InvalidRequest, KvError, OutcomeUnknown
from kvclient.options import Options, StoreSettings, parse_ttl_ms
from kvnode.tools.admin import error_text


def raised_by(call: object) -> KvError:
    with pytest.raises(InvalidRequest) as refused:
        call()  # type: ignore[operator]
    return refused.value


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: select_check("x", True), "--create cannot be combined with an ETag"),
        (
            lambda: plan_read(StoreSettings(), Options(r=4)),
            "-r must be between 1 and 3 (the store's replica count), not 4",
        ),
        (
            lambda: plan_write(StoreSettings(), Options(w=0)),
            "-w must be between 1 and 3 (the store's replica count), not 0",
        ),
        (lambda: parse_ttl_ms(-1), "--ttl must be greater than 0 and at most 3153600000 seconds, not -1"),
    ],
)
def test_an_invalid_argument_is_named_by_its_option(call: object, message: str) -> None:
    assert message in error_text.format_error(raised_by(call))


def test_an_unknown_outcome_suggests_a_conditional_write_instead_of_an_operation_id() -> None:
    error = OutcomeUnknown("it may or may not take effect (why); retry with its operation id", "id")
    error.reason = "it may or may not take effect (why)"
    assert error_text.format_error(error).startswith(error.reason)
    assert "operation id" not in error_text.format_error(error)
    assert "--etag" in error_text.format_error(error)
