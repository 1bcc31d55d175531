"""A call on many keys reports its failures, and its outcome covers all keys."""

import pytest

import kvclient
import kvclient.sync
from kvclient.ops.listings import delete_batches
from kvclient.ops.requests.first_error import raise_write_error

ROWS = {"good": 1.0, "bad": float("nan")}


@pytest.mark.parametrize("options", [{}, {"raise_errors": None}])
@pytest.mark.parametrize("model", [None, float])
async def test_a_batch_raises_an_error_that_names_the_failed_keys(kv, model, options) -> None:
    store = kv.store("a", model=model)
    with pytest.raises(kvclient.InvalidRequest, match="2 of 3 keys failed: 'bad', ''") as raised:
        await store.put_many({**ROWS, "": 1.0}, **options)
    assert (raised.value.failed_keys, raised.value.outcome) == (("bad", ""), "partial")
    with pytest.raises(kvclient.InvalidRequest, match=r"7 of 8 keys failed: 0, 1, 2, 3, 4 and 2 more$") as raised:
        await store.get_many(["good", *range(7)], **options)
    assert raised.value.failed_keys == tuple(range(7))


def test_the_sync_client_raises_unless_it_is_asked_for_the_errors(served) -> None:
    with kvclient.sync.connect(served.nodes[0].address) as kv:
        for call, given, bad in ((kv.put_many, ROWS, "bad"), (kv.get_many, ["good", ""], "")):
            with pytest.raises(kvclient.InvalidRequest) as raised:
                call(given)
            assert raised.value.failed_keys == (bad,)
            results = call(given, raise_errors=False)
            assert [type(result) for result in results.values()] == [kvclient.Item, kvclient.InvalidRequest]


@pytest.mark.parametrize("model", [None, int])
async def test_a_half_written_batch_is_partial(kv, model) -> None:
    store = kv.store("seats", model=model, consistency="strong")
    await store.put("b", 1)
    for outcome in ("partial", "not applied"):
        with pytest.raises(kvclient.EtagMismatch) as raised:
            await store.put_many(dict.fromkeys("abc", 2), create=True)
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
            yield dict.fromkeys(map(str, range(delete_batches.BATCH_KEYS)), b"")
        raise kvclient.QuorumUnreachable("no quorum")

    async def delete(page):
        pass

    with pytest.raises(kvclient.QuorumUnreachable) as raised:
        await delete_batches.delete_pages(listed(), delete, set())
    assert raised.value.outcome == outcome
    assert str(raised.value) == "no quorum" + pages * "; however, the call has changed other keys"
