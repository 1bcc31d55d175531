"""A cluster whose directories were built from a backup has all of it, and no node votes without it (R146, R147).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from io import BytesIO

import pytest
from simulation.small import CONFIG, run
from support.fixed_schedules import Case, both_ways, claim
from support.simulated_backups import KEYS, LATER_MS, LOST, backup, start_from

import kvclient
from kvclient.wire import codes
from kvnode.config import Config, StoreConfig, local
from kvnode.core.placement import without_hosts
from kvnode.server import messages as m
from kvnode.server.cluster.view import initial_epoch
from kvnode.server.storage import row_codec
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.bulk.backup.backup import Backup
from scripts.harness.simulator.mutants import membership
from scripts.harness.simulator.mutants import restores as mutants

FIVE = replace(local(5), partitions=8)


def restored(
    main: Callable[[SimWorld], Awaitable[None]], backups: list[bytes | None], config: Config = CONFIG, spares: int = 0
) -> None:
    """Start each node from its backup, and run `main`."""
    world = SimWorld(1, config, spares=spares)
    for index, content in enumerate(backups):
        start_from(world, index, content)
    run(world, main(world))


async def values(world: SimWorld) -> set[object]:
    """Return the distinct results of strong reads of all keys."""
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        return {item and item.value for item in [await kv.get(key) for key in KEYS]}


async def change(world: SimWorld, what: str, name: str) -> None:
    """Request a membership change until the node `name` serves in the ring that follows."""
    host = world.host(name)
    async with kvclient.connect(world.config.nodes[0].address) as kv:
        for _ in range(40):
            link = next(link for link in kv._pool.links.values() if link.is_open)
            await link.send_request(m.ChangeMembership(0, what, name, "", 0, b""), world.loop.now_s + 1)
            await asyncio.sleep(0.5)
            if host.is_serving and not host.node.view.membership.is_joint:
                return
    claim(False, f"{name} cannot {what}")


def every_kind_of_value_is_restored_and_can_be_changed() -> None:
    async def main(world: SimWorld) -> None:
        await world.serving()
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            visits, tags, carts = kv.store("visits"), kv.store("sets"), kv.store("siblings")
            assert await values(world) == {"saved"}
            assert len([item async for item in kv.scan("key", complete=True)]) == len(KEYS)
            assert (await kv.get("bytes")).value == b"\xff\0"
            assert (await kv.get("spaced")).text == " [1,\n2] "
            assert await kv.get("brief") is None
            lasting = await kv.get("lasting")
            assert (lasting.expires_at - lasting.created_at).total_seconds() == pytest.approx(3600, abs=1)
            assert (await kv.store("undeclared").get("é")).value is None
            assert (await kv.store("sessions").get("ada")).value == {"born": 1815}
            assert world.hosts[0].node.view.stores["sessions"].bytes_max == 1 << 20

            await visits.add("home", 1, consistency="eventual", w=3)
            await visits.add("home", 1)
            assert (await visits.get("home")).value == 7
            await tags.remove("tags", ["a"])
            await tags.add("tags", ["c"], consistency="eventual", w=3)
            assert sorted((await tags.get("tags")).value) == ["b", "c"]
            cart = await carts.get("cart")
            assert [each.value for each in cart.apart()] == ["older", "newer"]
            await carts.put("cart", "merged", etag=cart.etag)
            assert [each.value for each in (await carts.get("cart")).apart()] == ["merged"]

            for store, before in (("default", 7), ("sessions", 0), ("undeclared", 0)):
                tokens = (await kv.store(store).get("lock-tokens")).value
                claim(tokens == before + 2**32, "a fencing token of the lost cluster is issued again")

    restored(main, [backup()] * 5, FIVE)


def replicas_start_with_equal_records_and_survive_power_cuts() -> None:
    async def main(world: SimWorld) -> None:
        rows = [{key: row for key, row in host.disk.rows.items() if key < b"\xff"} for host in world.hosts]
        claim(rows[0] == rows[1] == rows[2], "the replicas hold different records for one chosen value")
        ballots = {row_codec.decode(key, row).committed_ballot for key, row in rows[0].items()}
        assert len(ballots) == len(rows[0]), "two keys have one ballot"
        for after_s in (0.0002, 0.001, 0.003, 0.01):  # before, during and after the first handshakes
            await asyncio.sleep(after_s)
            for index in range(3):
                world.crash(index, keep_unsynced=0, silently=True)
                world.start(index)
        await world.serving()
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            etags = [(await kv.get(key)).etag for key in KEYS]
            assert len(set(etags)) == len(KEYS)
            world.crash(0, keep_unsynced=0)
            await kv.put(KEYS[0], "changed", etag=etags[0])
            await kv.put(KEYS[1], "changed", consistency="eventual", w=2)
            await kv.delete(KEYS[2])
        world.start(0)
        world.crash(1, keep_unsynced=0)
        await world.serving()
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            found = [await kv.get(key) for key in KEYS[:4]]
            assert [item and item.value for item in found] == ["changed", "changed", None, "saved"]

    restored(main, [backup()] * 3)


def foreign_founders(foreign: bytes | None) -> None:
    """Only n1 has the right backup. n2 and n3 would form a quorum without its keys."""

    async def main(world: SimWorld) -> None:
        await asyncio.sleep(5)
        claim(not any(host.is_serving for host in world.hosts), "nodes with different data vote together")
        for index in (1, 2):
            world.crash(index)
        for index in (1, 2):
            start_from(world, index, backup())
        await world.serving()
        world.crash(0)
        assert await values(world) == {"saved"}

    restored(main, [backup(), foreign, foreign])


def a_founder_from_another_backup_never_votes() -> None:
    foreign_founders(backup("other"))


def a_founder_without_a_backup_never_votes() -> None:
    foreign_founders(None)


def a_foreign_founder_cannot_enter_through_a_later_ring() -> None:
    """Four of five nodes serve. Later rings do not compare backups, so none may begin before n5 has the right one."""

    async def main(world: SimWorld) -> None:
        await world.serving(0, 1, 2, 3)
        async with kvclient.connect(world.addresses) as kv:
            link = next(iter(kv._pool.links.values()))
            await asyncio.sleep(3)
            with suppress(kvclient.KvError):
                await link.send_request(m.ChangeMembership(0, "leave", "n4", "", 0, b""), world.loop.now_s + 5)
        await asyncio.sleep(3)
        claim(not world.hosts[4].is_serving, "a node without the backup votes")
        assert {host.node.view.membership.number for host in world.hosts} == {1}
        world.crash(4)
        start_from(world, 4, backup())
        await world.serving()
        world.crash(0)
        assert await values(world) == {"saved"}

    restored(main, [*[backup()] * 4, None], FIVE)


def a_node_that_joins_later_needs_no_backup() -> None:
    async def main(world: SimWorld) -> None:
        await world.serving()
        start_from(world, 3, None)
        await change(world, "join", "n4")
        await world.stop(3)
        world.start(3)
        world.crash(0)
        await asyncio.sleep(3)
        with suppress(kvclient.KvError):
            assert await values(world) == {"saved"}
            assert world.hosts[3].node.view.stores["visits"].type == "counter"
            return
        claim(False, "the founders refuse the node that has joined")

    restored(main, [backup()] * 3, spares=1)


def a_replacement_drops_the_rows_of_its_backup() -> None:
    """The option has stayed in the unit of a node that loses its disk, and the file has been replaced meanwhile."""
    other = backup("other")

    async def main(world: SimWorld) -> None:
        await world.serving()
        world.crash(2)
        start_from(world, 2, other)
        await asyncio.sleep(3)
        assert not world.hosts[2].is_serving
        await change(world, "replace", "n3")
        claim(not any(b"only in other" in key for key in world.hosts[2].disk.rows), "a foreign key remains")
        world.crash(0)
        assert await values(world) == {"saved"}

    restored(main, [backup()] * 3)


def a_replacement_does_not_serve_until_it_has_the_ring_that_admits_it() -> None:
    """Its peers welcome it before their ring arrives. In its own ring it is a replica, with the rows of its backup."""
    other = backup("other")

    async def main(world: SimWorld) -> None:
        await world.serving()
        world.crash(2)
        start_from(world, 2, other)
        await asyncio.sleep(3)
        held = []
        handlers = world.hosts[2].node.lifecycle._handlers
        on_ring = handlers[m.Ring]
        handlers[m.Ring] = lambda *arguments: held.append(arguments)
        replacing = asyncio.create_task(change(world, "replace", "n3"))
        await asyncio.sleep(5)
        assert held
        assert all(world.hosts[2].node.peers.up >> peer & 1 for peer in (0, 1)), "both have welcomed it"
        async with kvclient.connect(world.addresses) as kv:
            await asyncio.sleep(1)
            name = b"default\0" + KEYS[0].encode()
            eventual_get = m.Get(number=0, name=name, strong=0, r=1, timeout_ms=500, explain=0)
            reply = await kv._pool.links["n3"].send_request(eventual_get, world.loop.now_s + 1)
        claim(isinstance(reply, m.Failed), f"a read returns a value that this cluster never had: {reply}")
        assert reply.code == codes.NOT_CONNECTED
        handlers[m.Ring] = on_ring
        for arguments in held:
            on_ring(*arguments)
        await replacing
        assert await values(world) == {"saved"}

    restored(main, [backup()] * 3)


def a_replacement_drops_rows_that_its_outdated_file_has_misplaced() -> None:
    """Its cluster file lacks `hash_tags`, so a key of its backup lies in a partition to which it does not belong."""
    tagged = replace(CONFIG, stores={**CONFIG.stores, "default": StoreConfig(hash_tags=True)})
    content, key = backup("{ada}"), "only in {ada}"

    async def main(world: SimWorld) -> None:
        await world.serving()
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            await kv.delete(key)
        world.crash(2)
        world.hosts[2].config = replace(world.hosts[2].config, stores=CONFIG.stores)
        start_from(world, 2, content)
        await asyncio.sleep(3)
        await change(world, "replace", "n3")
        world.crash(0)
        world.crash(1)
        async with kvclient.connect(world.addresses, consistency="eventual") as kv:
            claim(not [item async for item in kv.scan("only")], "a scan lists the deleted key")
        rows = [row for row in world.hosts[2].disk.rows if row.endswith(key.encode())]
        claim(all(map(world.hosts[2].node.view.is_row_key, rows)), "a misplaced row remains")

    restored(main, [content] * 3, tagged)


def a_restored_node_keeps_the_placement_of_its_rows() -> None:
    """n4 runs a release without host labels, which a new and empty directory would follow (R124)."""
    base = replace(local(4), partitions=8)
    hosts = ("10.0.0.1", "10.0.0.1", "10.0.0.2", "10.0.0.3")
    nodes = tuple(replace(node, host=host, zone="") for node, host in zip(base.nodes, hosts, strict=True))
    world = SimWorld(1, replace(base, nodes=nodes, stores=LOST.stores))
    first = initial_epoch(world.config)
    assert first.ring.has_hosts
    world.hosts[3].first = first._replace(ring=without_hosts(first.ring))
    for index, content in enumerate([*[backup()] * 3, None]):
        start_from(world, index, content)

    async def main() -> None:
        await asyncio.sleep(3)
        claim(all(host.node.view.membership.ring == first.ring for host in world.hosts[:3]), "the keys have moved")

    run(world, main())


def use_restored(content: bytes, minute: int, counter: int = 0) -> tuple[list[int], bytes]:
    """Restore three nodes at `minute`, and take a lock at each. Return the tokens, and a backup of the result.

    The first lock is in a store that the backup does not know. The default store's counter is then set to `counter`.
    """
    world = SimWorld(1, CONFIG)
    for index in range(3):
        start_from(world, index, content, later_ms=60_000 * minute + 40 * index)
    tokens, file = [], BytesIO()

    async def main() -> None:
        await world.serving()
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            async with kv.store("new").lock("job", ttl=10) as lease:
                tokens.append(lease.token)
            for index in range(3):
                world.crash(index)
                async with kv.lock("job", ttl=10) as lease:
                    tokens.append(lease.token)
                world.start(index, offset_ms=60_000 * minute)
                await world.serving()
            await kv.put("lock-tokens", counter)
            await Backup(kv, file, 1.0, can_restart=True).run(require_snapshot=True)

    run(world, main())
    return tokens, file.getvalue()


def claim_increase(earlier: list[int], later: list[int]) -> None:
    claim(earlier[0] < later[0] and max(earlier[1:]) < min(later[1:]), f"the tokens {later} follow {earlier}")


def a_second_restore_of_a_backup_issues_greater_tokens() -> None:
    first, _ = use_restored(backup(), minute=1)
    second, _ = use_restored(backup(), minute=2)
    claim_increase(first, second)
    assert max(second) < 2**53


def a_restore_of_an_older_backup_issues_greater_tokens() -> None:
    """The newer backup is of a restored cluster, so its counter is already close to the time."""
    _, newer = use_restored(backup(), minute=1)
    claim_increase(use_restored(newer, minute=2)[0], use_restored(backup(), minute=3)[0])


def a_counter_above_the_time_still_increases_with_each_restore() -> None:
    _, raised = use_restored(backup(), minute=1, counter=2**56)
    claim_increase(use_restored(raised, minute=2)[0], use_restored(raised, minute=3)[0])


def test_a_power_cut_as_the_founders_begin_to_serve_does_not_lose_the_time_of_the_restore() -> None:
    async def main(world: SimWorld) -> None:
        await world.serving()
        for host in world.hosts:
            world.crash(host.index)
            del host.disk.rows[row_codec.meta_key("restored-at")]
            host.disk.keys = sorted(host.disk.rows)
        for host in world.hosts:
            world.start(host.index, offset_ms=LATER_MS)
        await world.serving()
        async with kvclient.connect(world.addresses) as kv, kv.lock("job", ttl=10) as lease:
            assert lease.token / 1000 == pytest.approx(world.hosts[0].node.clock.wall_ms(), abs=5000)

    restored(main, [backup()] * 3)


CASES = [
    Case("R259", a_second_restore_of_a_backup_issues_greater_tokens, mutants.tokens_ignore_the_time_of_the_restore),
    Case("R259", a_restore_of_an_older_backup_issues_greater_tokens, mutants.restore_skips_tokens_beyond_the_time),
    Case(
        "R259", a_counter_above_the_time_still_increases_with_each_restore, mutants.tokens_lose_their_lead_in_a_restore
    ),
    Case("R90, R146", every_kind_of_value_is_restored_and_can_be_changed, mutants.restore_keeps_fencing_tokens),
    Case(
        "R146",
        replicas_start_with_equal_records_and_survive_power_cuts,
        mutants.restored_ballots_follow_the_local_clock,
    ),
    Case("R147", a_founder_from_another_backup_never_votes, mutants.founders_do_not_compare_backups),
    Case("R147", a_founder_without_a_backup_never_votes, mutants.founder_without_a_backup_is_accepted),
    Case("R147", a_foreign_founder_cannot_enter_through_a_later_ring, mutants.founder_without_a_backup_is_accepted),
    Case("R147", a_node_that_joins_later_needs_no_backup, mutants.backups_are_compared_in_every_epoch),
    Case("R42, R147", a_replacement_drops_the_rows_of_its_backup, membership.returning_replica_keeps_old_rows),
    Case(
        "R42, R163",
        a_replacement_drops_rows_that_its_outdated_file_has_misplaced,
        membership.returning_replica_keeps_old_rows,
    ),
    Case(
        "R1, R147",
        a_replacement_does_not_serve_until_it_has_the_ring_that_admits_it,
        mutants.welcome_from_a_later_ring_counts,
    ),
    Case("R124, R147", a_restored_node_keeps_the_placement_of_its_rows, mutants.restored_node_drops_its_host_labels),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
