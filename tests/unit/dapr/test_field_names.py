"""A misspelled or misplaced field name is rejected with a suggestion. Unrelated names are accepted."""

from __future__ import annotations

import pytest

from kvnode.dapr import field_names
from kvnode.dapr.errors import Kind, StateError
from kvnode.dapr.field_names import Location


@pytest.mark.parametrize(
    ("location", "name", "right"),
    [
        (field_names.ITEM, "concurrency", "options.concurrency of an item"),
        (field_names.ITEM, "concurency", "options.concurrency of an item"),
        (field_names.ITEM, "consistency", "options.consistency of an item"),
        (field_names.ITEM, "ttlInSeconds", "metadata.ttlInSeconds of an item"),
        (field_names.ITEM, "ttl", "metadata.ttlInSeconds of an item"),
        (field_names.ITEM, "metadata.ttlInSeconds", "metadata.ttlInSeconds of an item"),
        (field_names.ITEM, "valeu", "did you mean value?"),
        (field_names.ITEM, "data", "did you mean value?"),
        (field_names.ITEM, "etags", "did you mean etag?"),
        (field_names.ITEM, "e-tag", "did you mean etag?"),
        (field_names.ITEM, "option", "did you mean options?"),
        (field_names.ITEM, "metdata", "did you mean metadata?"),
        (field_names.OPTIONS, "concurency", "did you mean concurrency?"),
        (field_names.OPTIONS, "consistancy", "did you mean consistency?"),
        (field_names.OPTIONS, "etag", "the etag field of an item"),
        (field_names.OPTIONS, "ttlInSeconds", "metadata.ttlInSeconds of an item"),
        (field_names.METADATA, "ttlinseconds", "did you mean ttlInSeconds?"),
        (field_names.METADATA, "ttlInSecond", "did you mean ttlInSeconds?"),
        (field_names.METADATA, "ttl_in_seconds", "did you mean ttlInSeconds?"),
        (field_names.METADATA, "metadata.ttlInSeconds", "did you mean ttlInSeconds?"),
        (field_names.METADATA, "etag", "the etag field of an item"),
        (field_names.METADATA, "ttl", "did you mean ttlInSeconds?"),
        (field_names.METADATA, "ttlInMinutes", "did you mean ttlInSeconds?"),
        (field_names.METADATA, "concurency", "did you mean concurrency?"),
        (field_names.METADATA, "Consistency", "did you mean consistency?"),
        (field_names.TRANSACTION_METADATA, "ttlInSeconds", "metadata.ttlInSeconds of an item"),
        (field_names.QUERY, "etag", "the If-Match header"),
        (field_names.QUERY, "ttlInSeconds", "?metadata.ttlInSeconds="),
        (field_names.QUERY, "metadata[ttlInSeconds]", "?metadata.ttlInSeconds="),
        (field_names.QUERY, "Concurrency", "did you mean concurrency?"),
        (field_names.QUERY, "pageLimit", "did you mean page_limit?"),
        (field_names.KEYS, "key", "did you mean keys?"),
        (field_names.TRANSACTION, "operation", "did you mean operations?"),
        (field_names.STEP, "etag", "the etag field of an item"),
    ],
)
def test_a_misspelled_or_misplaced_name_is_rejected_with_a_suggestion(
    location: Location, name: str, right: str
) -> None:
    with pytest.raises(StateError) as refused:
        field_names.check(location, ("unlike", name))
    assert refused.value.kind is Kind.MALFORMED
    assert f'"{name}"' in refused.value.message
    assert right in refused.value.message


@pytest.mark.parametrize(
    ("location", "names"),
    [
        (
            field_names.ITEM,
            ("key", "value", "note", "currency", "version", "type", "tag", "id", "customers", "cl\u00e9", ""),
        ),
        (field_names.OPTIONS, ("concurrency", "retryPolicy")),
        (
            field_names.METADATA,
            ("partitionKey", "partitionkey", "ttlExpireTime", "contentEncoding", "ContentMD5", "rowKey"),
        ),
        (
            field_names.METADATA,
            ("outbox.projection", "queryIndexName", "rawPayload", "currency", "traceparent", "x" * 5000),
        ),
        (field_names.METADATA, ("operationId", "operator", "lease", "last", "sibling", "session_token", "eta")),
        (field_names.METADATA, ("concurrent", "consistent", "ttlPolicy", "Content-Type", "contentTypes")),
        (field_names.TRANSACTION_METADATA, ("contentType", "content-type", "eta", "concurrent")),
        (field_names.QUERY, ("consistency", "_", "api_key", "token", "limit", "trace")),
    ],
)
def test_unrelated_names_are_accepted(location: Location, names: tuple[str, ...]) -> None:
    field_names.check(location, names)
