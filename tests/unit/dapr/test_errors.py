"""Every row of the error table, and the combined error of a bulk call whose items have different outcomes."""

from __future__ import annotations

from typing import Any

import pytest

import kvclient
from kvnode.dapr import errors
from kvnode.dapr.errors import Call, Kind, Outcome, StateError

CAUSES: list[tuple[kvclient.KvError, Kind, Outcome]] = [
    (kvclient.EtagMismatch("c"), Kind.ETAG_MISMATCH, "not applied"),
    (kvclient.OperationRefused("c"), Kind.ETAG_MISMATCH, "not applied"),
    (kvclient.InvalidRequest("c"), Kind.MALFORMED, "not applied"),
    (kvclient.AccessDenied("c"), Kind.DENIED, "not applied"),
    (kvclient.QuorumUnreachable("c"), Kind.UNAVAILABLE, "not applied"),
    (kvclient.NotConnected("c"), Kind.UNAVAILABLE, "not applied"),
    (kvclient.Overloaded("c"), Kind.UNAVAILABLE, "not applied"),
    (kvclient.DeadlineExceeded("c"), Kind.UNAVAILABLE, "not applied"),
    (kvclient.ClockSkew("c"), Kind.UNAVAILABLE, "not applied"),
    (kvclient.LockNotAcquired("c"), Kind.UNAVAILABLE, "not applied"),
    (kvclient.OutcomeUnknown("c"), Kind.UNKNOWN, "unknown"),
    (kvclient.InternalError("c"), Kind.FAILED, "not applied"),
    (kvclient.StoreFull("c"), Kind.FAILED, "not applied"),
    (kvclient.SeveralSiblings("c"), Kind.FAILED, kvclient.SeveralSiblings.outcome),
    (kvclient.KvError("c"), Kind.FAILED, "not applied"),
]


@pytest.mark.parametrize(("cause", "kind", "outcome"), CAUSES)
def test_every_client_error_maps_to_a_kind(cause: kvclient.KvError, kind: Kind, outcome: Outcome) -> None:
    error = errors.failed(Call.SAVE, "s", "k", cause)
    assert (error.kind, error.outcome) == (kind, outcome)
    # These two are reworded, because they mention the cluster's store name and operation ids, which a Dapr caller does
    # not know.
    assert (error.detail == "c") != isinstance(cause, kvclient.EtagMismatch | kvclient.OutcomeUnknown)
    assert error.retry_after_s == (1 if isinstance(cause, kvclient.Overloaded) else 0)


def test_the_causes_cover_every_client_error_class() -> None:
    tried = {type(cause) for cause, _, _ in CAUSES}
    raised = {each for each in kvclient.KvError.__subclasses__() if ".integrations." not in each.__module__}
    raised = {each for each in raised if not each.__name__.startswith("_")}  # these never leave the client
    of_items = {kvclient.ResultUnavailable}
    assert raised - of_items - {kvclient.ConfigError, kvclient.LockLost, kvclient.LockNotAcquired} <= tried


STATUSES = [(Kind.ETAG_MISMATCH, 409, "ABORTED"), (Kind.UNAVAILABLE, 503, "UNAVAILABLE")]
STATUSES += [(Kind.UNKNOWN, 504, "DEADLINE_EXCEEDED"), (Kind.FAILED, 500, "INTERNAL")]


@pytest.mark.parametrize("call", Call)
@pytest.mark.parametrize(("kind", "status", "grpc"), STATUSES)
def test_a_generic_failure_uses_the_error_code_of_its_call(call: Call, kind: Kind, status: int, grpc: str) -> None:
    error = errors.make_error(kind, call, "s", "k", "why")
    if call is Call.TRANSACTION and kind is Kind.ETAG_MISMATCH:
        status, grpc = 500, "INTERNAL"
    assert (error.row.status, error.row.grpc, error.code, error.reason) == (status, grpc, call.value, call.value)
    assert not error.row.reason
    assert error.message.endswith("why")


@pytest.mark.parametrize(
    ("kind", "call", "message"),
    [
        (Kind.FAILED, Call.GET, "fail to get k from state store s: why"),
        (Kind.FAILED, Call.SAVE, "failed saving state in state store s: why"),
        (
            Kind.ETAG_MISMATCH,
            Call.SAVE,
            "failed saving state in state store s: possible etag mismatch. error from state store: why",
        ),
        (
            Kind.ETAG_MISMATCH,
            Call.DELETE,
            "failed deleting state with key k: possible etag mismatch. error from state store: why",
        ),
        (Kind.FAILED, Call.DELETE, "failed deleting state with key k: why"),
        (Kind.ETAG_MISMATCH, Call.TRANSACTION, "error while executing state transaction: why"),
    ],
)
def test_messages_match_daprs(kind: Kind, call: Call, message: str) -> None:
    assert errors.make_error(kind, call, "s", "k", "why").message == message


# -- bulk calls


def item(kind: Kind, outcome: Outcome = "not applied") -> StateError:
    return errors.make_error(kind, Call.SAVE, "s", "k", kind.name, outcome)


M, U = item(Kind.ETAG_MISMATCH), item(Kind.UNKNOWN, "unknown")
N, F = item(Kind.UNAVAILABLE), item(Kind.FAILED)


@pytest.mark.parametrize(
    ("results", "status", "outcome"),
    [
        ([M, "etag"], 409, "partial"),
        ([M, F], 409, "not applied"),
        ([U, N], 504, "unknown"),
        ([F, N], 500, "not applied"),
        ([N, N], 503, "not applied"),
        ([U, N, "etag"], 504, "partial"),
    ],
)
def test_item_failures_are_combined_into_one_error(results: list[Any], status: int, outcome: Outcome) -> None:
    keys = [f"k{number}" for number in range(len(results))]
    error = errors.combine_failures(Call.SAVE, "s", keys, results)
    assert error is not None
    assert (error.row.status, error.outcome, error.code) == (status, outcome, "ERR_STATE_SAVE")
    assert error.items == [
        (key, result if isinstance(result, StateError) else None) for key, result in zip(keys, results, strict=True)
    ]
    for key, result in zip(keys, results, strict=True):
        assert (f"{key}: " in error.message) == isinstance(result, StateError)


def test_no_failures_give_no_error_and_a_single_item_keeps_its_own() -> None:
    assert errors.combine_failures(Call.SAVE, "s", ["a", "b"], ["etag", "etag"]) is None
    assert errors.combine_failures(Call.SAVE, "s", [], []) is None
    assert errors.combine_failures(Call.SAVE, "s", ["a"], [M]) is M


def test_the_message_lists_a_few_failures_and_counts_the_rest() -> None:
    error = errors.combine_failures(Call.SAVE, "s", [f"k{number}" for number in range(100)], [N] * 100)
    assert error is not None
    assert error.message.endswith("; and 92 more")
    assert len(error.items) == 100


def test_a_possibly_applied_bulk_call_has_no_retry_after() -> None:
    full = errors.failed(Call.SAVE, "s", "k", kvclient.Overloaded("c"))
    lost = errors.failed(Call.SAVE, "s", "k", kvclient.OutcomeUnknown("c"))
    for results, wait_s in (([full, full], 1), ([full, "etag"], 0), ([full, lost], 0)):
        joined = errors.combine_failures(Call.SAVE, "s", ["a", "b"], results)
        assert joined is not None
        assert joined.retry_after_s == wait_s


@pytest.mark.parametrize(("operation_id", "advice"), [("an id", "through this gateway"), ("", "can still take effect")])
def test_an_unknown_outcome_has_true_advice_and_does_not_quote_a_rejection(operation_id: str, advice: str) -> None:
    """R281."""
    cause = kvclient.DeadlineExceeded("timed out")
    cause.__cause__ = kvclient.QuorumUnreachable("no quorum; the write was not applied")
    unknown = kvclient.OutcomeUnknown("unknown", operation_id)
    unknown.__cause__ = cause
    message = errors.failed(Call.SAVE, "s", "k", unknown).message
    assert (advice in message, "not applied" in message) == (True, False)
