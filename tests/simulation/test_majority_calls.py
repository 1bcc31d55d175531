"""Every way in which a client writes to a majority takes its version from that majority (R178)."""

from __future__ import annotations

import pytest

from scripts.harness.simulator.round_trips import Deployment

KEYS = ["k1", "k2", "k3"]
CALLS = {
    "put_many": (lambda kv: kv.put_many(dict.fromkeys(KEYS, "last"), w=2), "last"),
    "without retries": (lambda kv: kv.put_many(dict.fromkeys(KEYS, "last"), w=2, exactly_once=False), "last"),
    "delete_many": (lambda kv: kv.delete_many(KEYS, consistency="quorum"), None),
    "delete_prefix": (lambda kv: kv.delete_prefix("k", w=2), None),
}


@pytest.mark.parametrize("store_w", [1, pytest.param("majority", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", CALLS)
def test_a_call_overwrites_strong_writes_that_its_zone_has_missed(name: str, store_w: int | str) -> None:
    deployment, (call, expected) = Deployment(0.002, w=store_w), CALLS[name]
    wire = deployment.world.network.wire

    async def write_behind_a_broken_link(kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"), w=3, raise_errors=True)
        links = [("a0", "b0"), ("a-client", "b0")]
        if name != "delete_prefix":  # the client itself must list a majority
            links.append(("a-client", "c0"))
        for one, other in links:
            wire(one, other).is_blocked = wire(other, one).is_blocked = True
        await kv.put_many(dict.fromkeys(KEYS, "missed"), consistency="strong", raise_errors=True)

    async def overwrite(kv):
        await call(kv)
        return [item and item.value for item in (await kv.get_many(KEYS, r=2, raise_errors=True)).values()]

    async def main():
        await deployment.client("b-client", write_behind_a_broken_link)
        return await deployment.client("a-client", overwrite)

    assert deployment.run(main()) == [expected] * len(KEYS)
