"""A `pop` loses no item to an outcome that a retry can learn (R106)."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest
from click.testing import CliRunner
from simulation.small import inside, serving

import kvclient
from kvclient.content import encode
from kvclient.wire.values import VERSION_BYTES
from kvnode.testing.simulation.world import MAIN, SimWorld
from kvnode.tools.cli.app import cli
from kvnode.tools.cli.options import ClusterOptions


@dataclass
class Job:
    number: int


def block_replies(world: SimWorld, *, is_blocked: bool) -> None:
    for host in world.hosts:
        world.network.wire(host.name, MAIN).is_blocked = is_blocked


async def block_replies_to_the_delete(world: SimWorld) -> None:
    """Wait until a replica has accepted the delete of a running `pop`, and then keep all replies from the client."""
    while not any(len(host.node.registers.undecided) for host in world.hosts):
        await asyncio.sleep(0.00001)
    block_replies(world, is_blocked=True)


@inside(serving)
async def test_a_pop_returns_its_item_after_a_lost_reply(world):
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("job", 7)
        await asyncio.sleep(1)
        popping = asyncio.create_task(kv.pop("job"))
        await block_replies_to_the_delete(world)
        await asyncio.sleep(3)
        assert not popping.done()
        block_replies(world, is_blocked=False)
        assert (await popping).value == 7


@inside(serving)
async def test_the_unknown_outcome_of_a_pop_has_the_item_and_can_be_settled(world):
    async with kvclient.connect(world.addresses) as kv:
        jobs = kv.store("default", model=Job)
        await jobs.put("job", Job(7))
        await asyncio.sleep(1)
        popping = asyncio.create_task(jobs.pop("job"))
        await block_replies_to_the_delete(world)
        with pytest.raises(kvclient.OutcomeUnknown, match=r"etag=error\.item\.etag") as raised:
            await popping
        block_replies(world, is_blocked=False)
        error = raised.value
        assert (error.item.value, await jobs.get("job", consistency="strong")) == (Job(7), None)
        await jobs.put("job", Job(8))
        await jobs.delete("job", etag=error.item.etag, operation_id=error.operation_id)  # so the item is this caller's
        assert (await jobs.get("job", consistency="strong")).value == Job(8)


@inside(serving)
async def test_a_pop_with_little_time_left_after_its_read_deletes_nothing(world):
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("job", 7)
        block_replies(world, is_blocked=True)
        popping = asyncio.create_task(kv.pop("job", timeout=0.1))
        await asyncio.sleep(0.08)
        block_replies(world, is_blocked=False)
        with pytest.raises(kvclient.DeadlineExceeded, match="could not be popped in time"):
            await popping
        assert (await kv.get("job", consistency="strong")).value == 7


@pytest.mark.patches
def test_the_command_prints_the_item_of_an_unknown_outcome(monkeypatch):
    class Unanswered:
        async def pop(self, key):
            error = kvclient.OutcomeUnknown("timed out")
            error.item = kvclient.Item(key, bytes(VERSION_BYTES), encode("ada"), 0, 0, None)
            raise error

    monkeypatch.setattr(ClusterOptions, "use", lambda self, work: asyncio.run(work(Unanswered())))
    result = CliRunner().invoke(cli, ["pop", "job", "--address", "127.0.0.1:1"])
    assert (bool(result.exit_code), result.stdout, '"ada"' in result.stderr) == (True, "", True)
