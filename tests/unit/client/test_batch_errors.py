"""A call on many keys reports its failures, and its outcome covers all keys."""

import pytest

import kvclient
import kvclient.sync
from kvclient.ops.listings import count_and_delete
from kvclient.ops.requests.first_error import raise_write_error
from kvclient.state.batch_warnings import INTERVAL_S, BatchWarnings

ROWS = {"good": 1, "bad": float("nan")}


async def test_returned_errors_are_logged_unless_the_caller_has_chosen(kv, caplog) -> None:
    await kv.put_many({"good": 1})
    await kv.put_many(ROWS, raise_errors=False)
    await kv.get_many([1], raise_errors=False)
    with pytest.raises(kvclient.InvalidRequest):
        await kv.put_many(ROWS, raise_errors=True)
    assert not caplog.messages
    for _ in range(2):
        assert isinstance((await kv.store("a").put_many(ROWS))["bad"], kvclient.InvalidRequest)
        await kv.store("b", model=int).get_many([1])
    assert [message.partition(" with ")[0] for message in caplog.messages] == [
        "put_many failed for 1 of 2 keys in store 'a', first for 'bad'",
        "get_many failed for 1 of 1 keys in store 'b', first for 1",
    ]


def test_the_sync_client_logs_returned_errors(served, caplog) -> None:
    with kvclient.sync.connect(served.nodes[0].address) as kv:
        kv.store("a").put_many(ROWS)
        kv.store("b").get_many([1])
    assert [message.split()[0] for message in caplog.messages] == ["put_many", "get_many"]


def test_the_warning_is_repeated_after_its_interval(caplog) -> None:
    warnings = BatchWarnings()
    for now_s in (0, INTERVAL_S - 1, INTERVAL_S):
        warnings.check("put_many", "a", {"k": kvclient.StoreFull("full")}, now_s)
    assert len(caplog.messages) == 2


@pytest.mark.parametrize("model", [None, int])
async def test_a_half_written_batch_is_partial(kv, model) -> None:
    store = kv.store("seats", model=model, consistency="strong")
    await store.put("b", 1)
    for outcome in ("partial", "not applied"):
        with pytest.raises(kvclient.EtagMismatch) as raised:
            await store.put_many(dict.fromkeys("abc", 2), create=True, raise_errors=True)
        assert raised.value.outcome == outcome
        assert str(raised.value).endswith("the call has changed other keys") == (outcome == "partial")
    with pytest.raises(kvclient.InvalidRequest) as raised:
        await store.delete_many(["", "a"])
    assert raised.value.outcome == "partial"


def test_an_unknown_outcome_of_any_key_is_not_hidden() -> None:
    for results in ([kvclient.StoreFull(""), kvclient.OutcomeUnknown("")], [kvclient.OutcomeUnknown(""), None]):
        with pytest.raises(type(results[0])) as raised:
            raise_write_error(dict(enumerate(results)))
        assert raised.value.outcome == "unknown"


@pytest.mark.parametrize(("pages", "outcome"), [(0, "not applied"), (1, "partial")])
async def test_a_listing_that_fails_after_deletes_makes_delete_prefix_partial(pages, outcome) -> None:
    async def listed():
        for _ in range(pages):
            yield dict.fromkeys(map(str, range(count_and_delete.BATCH_KEYS)), b"")
        raise kvclient.QuorumUnreachable("no quorum")

    async def delete(page):
        pass

    with pytest.raises(kvclient.QuorumUnreachable) as raised:
        await count_and_delete.delete_pages(listed(), delete)
    assert raised.value.outcome == outcome
    assert str(raised.value) == "no quorum" + pages * "; however, the call has changed other keys"
