"""Every option of `put` reaches every way to put a value, or is listed here as left out."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
from support.scripted_cluster import ScriptedCluster

import kvclient
from kvclient.wire import client_messages as m
from kvnode.tools.cli.writes import put as command

OPTIONS = [name for name in inspect.signature(kvclient.Store.put).parameters if name not in ("self", "key", "value")]
EXAMPLES: dict[str, Any] = {
    "etag": "other",
    "create": True,
    "consistency": "strong",
    "concurrency": "first-write",
    "r": 99,
    "w": 3,
    "ttl": "keep",
    "timeout": -1,
    "exactly_once": False,
    "operation_id": "invalid",
}
"""For each option, a value that changes the requests of a put, or is refused."""
PER_CALL = {"consistency", "concurrency", "r", "w", "timeout", "exactly_once", "operation_id"}
LEFT_OUT: dict[Any, set[str]] = {
    kvclient.Store.put_many: {"etag", "operation_id"},
    kvclient.Put: PER_CALL,
    kvclient.Transaction.put: PER_CALL | {"etag", "create"},
}
VARYING = {
    "number",
    "name",
    "stamp",
    "token",
    "timeout_ms",
    "sequence",
    "first_incomplete",
    "issued_at_ms",
    "deadline_ms",
}


@pytest.fixture
async def cluster() -> AsyncIterator[ScriptedCluster]:
    scripted = ScriptedCluster(merging=("siblings",), w=1)  # so that each option changes the request
    await scripted.start()
    yield scripted
    await scripted.close()


async def sent(cluster: Any, call: Any) -> dict[type, dict[str, Any]]:
    """Return the requests that a call sends by type, without the fields that differ between equal calls."""
    for node in cluster.nodes:
        node.requests.clear()
    with suppress(kvclient.EtagMismatch, kvclient.InvalidRequest):
        await call
    return {
        type(request): {name: getattr(request, name) for name in request.__struct_fields__ if name not in VARYING}
        for request in cluster.requests()
    }


@pytest.mark.parametrize("place", LEFT_OUT, ids=lambda place: place.__qualname__)
def test_each_other_way_to_put_has_the_option_or_leaves_it_out_on_purpose(place: Any) -> None:
    assert set(OPTIONS) - inspect.signature(place).parameters.keys() == LEFT_OUT[place]


def test_the_command_has_the_option_or_leaves_it_out_on_purpose() -> None:
    flags = {flag.lstrip("-").replace("-", "_") for parameter in command.params for flag in parameter.opts}
    assert set(OPTIONS) - flags == {"r", "exactly_once", "operation_id"}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("option", OPTIONS)
async def test_the_option_has_the_same_effect_on_every_path(cluster: Any, kv: kvclient.Kv, option: str) -> None:
    assert option in EXAMPLES, "add an example of the option"
    assert f" {option}: " in kvclient.Store.put.__doc__, "describe the option in the docstring"
    given, siblings = {option: EXAMPLES[option]}, kv.store("siblings")
    requests = await sent(cluster, kv.put("a", 1, **given))
    assert requests != await sent(cluster, kv.put("b", 1)), "StoreDefaults.put ignores the option"
    if requests:
        assert kv._defaults.write_plan(given).strong == (m.Mutate in requests), "StoreDefaults.write_plan ignores it"
    if option not in LEFT_OUT[kvclient.Store.put_many]:
        for key, store in (("pipelined", kv), ("one by one", kv.store("default", model=int))):
            assert await sent(cluster, store.put_many({key: 1}, **given)) == requests, f"put_many ({key}) ignores it"
    if option not in LEFT_OUT[kvclient.Put]:
        plain = await sent(cluster, kv.transact("c", kvclient.Put(1)))
        assert await sent(cluster, kv.transact("d", kvclient.Put(1, **given))) != plain, "make_steps ignores it"
    default = {option: inspect.signature(kv.put).parameters[option].default}
    plain = await sent(cluster, siblings.put("e", 1, **default))
    if option != "exactly_once":  # False is the default for CRDTs
        assert await sent(cluster, siblings.put("f", 1, **given)) != plain, "MergingStore._operate ignores it"
